package definition_test

import (
	"strings"
	"testing"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/definition"
)

func TestTableNamesFollowSQLSyntax(t *testing.T) {
	for text, want := range map[string]decode.TableName{
		`outbox`:                             {Name: "outbox"},
		`Outbox`:                             {Name: "outbox"},
		`"Outbox"`:                           {Name: "Outbox"},
		`billing.outbox`:                     {Schema: "billing", Name: "outbox"},
		`"Billing-EU"."Order.Outbox"`:        {Schema: "Billing-EU", Name: "Order.Outbox"},
		`"a""b".c`:                           {Schema: `a"b`, Name: "c"},
		`x."order"`:                          {Schema: "x", Name: "order"},
		`_a$1.é`:                             {Schema: "_a$1", Name: "é"},
		strings.Repeat("a", 63) + `.b`:       {Schema: strings.Repeat("a", 63), Name: "b"},
		`"` + strings.Repeat(`""`, 63) + `"`: {Name: strings.Repeat(`"`, 63)},
	} {
		// Both printed forms must parse too, because users copy them from messages.
		for _, form := range []string{text, want.String(), want.Sanitize()} {
			got, err := definition.ParseTableName(form)
			if err != nil || got != want {
				t.Errorf("%s: got %#v, %v; want %#v", form, got, err, want)
			}
		}
	}
}

func TestInvalidTableNamesAreRejected(t *testing.T) {
	for problem, names := range map[string][]string{
		"empty part":        {``, `.`, `a.`, `.a`, `""`, `a.""`},
		"too many parts":    {`a.b.c`},
		"misplaced quote":   {`"a`, `"a"b`, `a"b"`},
		"invalid character": {`billing-eu.outbox`, `a b`, `1a`, `a;drop`, "\"a\x00\""},
		"too long":          {strings.Repeat("a", 64)},
	} {
		for _, name := range names {
			if got, err := definition.ParseTableName(name); err == nil {
				t.Errorf("%s: %q was accepted as %#v", problem, name, got)
			}
		}
	}
}

func TestOutboxNameLeavesRoomForItsFunction(t *testing.T) {
	for bytes, isValid := range map[int]bool{56: true, 57: false} {
		if _, err := definition.ParseOutboxName("public." + strings.Repeat("a", bytes)); (err == nil) != isValid {
			t.Errorf("%d bytes: got %v", bytes, err)
		}
	}
}
