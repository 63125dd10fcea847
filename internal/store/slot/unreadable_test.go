package slot

import (
	"io"
	"testing"

	"github.com/jackc/pgerrcode"
	"github.com/jackc/pgx/v5/pgconn"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
)

func TestOnlyDecodingFailuresCountAgainstASlot(t *testing.T) {
	failure := func(code string) error { return &pgconn.PgError{SeverityUnlocalized: "ERROR", Code: code} }

	for name, c := range map[string]struct {
		err    error
		counts bool
	}{
		"internal error":    {failure(pgerrcode.InternalError), true},
		"value too large":   {failure(pgerrcode.ProgramLimitExceeded), true},
		"out of memory":     {failure(pgerrcode.OutOfMemory), true},
		"row filter":        {failure(pgerrcode.DivisionByZero), true},
		"lost connection":   {io.ErrUnexpectedEOF, false},
		"ended connection":  {&pgconn.PgError{SeverityUnlocalized: "FATAL", Code: pgerrcode.InternalError}, false},
		"protocol":          {failure(pgerrcode.ProtocolViolation), false},
		"statement timeout": {failure(pgerrcode.QueryCanceled), false},
		"lock timeout":      {failure(pgerrcode.LockNotAvailable), false},
		"privileges":        {failure(pgerrcode.InsufficientPrivilege), false},
		"no free slot":      {failure(pgerrcode.ConfigurationLimitExceeded), false},
		"slot in use":       {failure(pgerrcode.ObjectInUse), false},
		"mapping":           {&decode.MissingColumnError{Column: "payload"}, false},
	} {
		for _, classify := range []func(definition.Outbox, error) error{ClassifyStreamError, classifyPeekError} {
			err := classify(definition.Outbox{}, c.err)

			if IsUnreadable(err) != c.counts {
				t.Errorf("%s: counts is %t, want %t", name, IsUnreadable(err), c.counts)
			}
			if fault.NeedsNewSlot(err) {
				t.Errorf("%s: a forwarder would replace the slot", name)
			}
		}
	}
}
