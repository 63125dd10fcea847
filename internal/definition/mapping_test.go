package definition_test

import (
	"slices"
	"strings"
	"testing"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/definition"
)

func TestMappingReplacesOnlyTheNamedFields(t *testing.T) {
	mapping, err := definition.ParseMapping(` event_id = Id , payload="Pay ""load""",topic=,tenant=tenant_id `)
	if err != nil {
		t.Fatal(err)
	}

	type column struct {
		name     string
		explicit bool
	}

	for field, want := range map[decode.Field]column{
		decode.FieldEventID:       {name: "Id", explicit: true},
		decode.FieldPayload:       {name: `Pay "load"`, explicit: true},
		decode.FieldTopic:         {name: ""},
		decode.FieldAggregateType: {name: "aggregate_type"},
	} {
		got := column{name: mapping.Column(field), explicit: mapping.Explicit(field)}
		if got != want {
			t.Errorf("%s: got %+v, want %+v", field, got, want)
		}
	}

	wantExtra := []decode.ExtraColumn{{Name: "tenant", Column: "tenant_id"}}
	if !slices.Equal(mapping.Extra(), wantExtra) {
		t.Errorf("extra columns: got %+v, want %+v", mapping.Extra(), wantExtra)
	}

	if i, ok := mapping.ExtraIndex("tenant"); i != 0 || !ok {
		t.Errorf("ExtraIndex = %d, %t; want 0, true", i, ok)
	}
}

func TestDebeziumPresetCanBeExtended(t *testing.T) {
	mapping, err := definition.ParseMapping("debezium,topic=subject")
	if err != nil {
		t.Fatal(err)
	}

	for field, want := range map[decode.Field]string{
		decode.FieldEventID:       "id",
		decode.FieldAggregateType: "aggregatetype",
		decode.FieldAggregateID:   "aggregateid",
		decode.FieldEventType:     "type",
		decode.FieldTopic:         "subject",
	} {
		if got := mapping.Column(field); got != want {
			t.Errorf("%s: got %q, want %q", field, got, want)
		}
	}
}

func TestInvalidMappingsAreRejected(t *testing.T) {
	for problem, mappings := range map[string][]string{
		"not a pair":       {"event_id", "event_id=a,payload", "event_id=a,"},
		"preset not first": {"payload=a,debezium"},
		"invalid key":      {"=a", "a b=c", "a:b=c"},
		"invalid column":   {"tenant=", "topic=" + strings.Repeat("x", 64)},
		"too many columns": {"a=a,b=b,c=c,d=d,e=e,f=f,g=g,h=h,i=i"},
	} {
		for _, text := range mappings {
			if _, err := definition.ParseMapping(text); err == nil {
				t.Errorf("%s: %q was accepted", problem, text)
			}
		}
	}
}

func TestHeaderMayResembleOnlyAMappedField(t *testing.T) {
	for text, wantValid := range map[string]bool{
		"eventType=type":                       false,
		"debezium,occuredAt=at":                false,
		"debezium,eventType=type":              true,
		"eventType=event_type":                 true,
		"eventType=kind,event_type=event_type": true,
		"Topic=kind,topic=":                    true,
	} {
		// The second round reads the mapping as a hint would print it.
		for range 2 {
			mapping, err := definition.ParseMapping(text)
			if err != nil {
				t.Fatal(err)
			}

			if err := (definition.Request{Columns: mapping}).Propose().Validate(); (err == nil) != wantValid {
				t.Errorf("%s: got %v, want valid: %t", text, err, wantValid)
			}

			text = definition.FormatMapping(mapping)
		}
	}
}
