package sink

import "fmt"

// Poison says why an event can never be published.
type Poison struct {
	Code    string // one of the codes below
	Reason  string // names the column, subject or limit, never a payload
	Subject string // empty if the event has none
}

func poisonf(code, format string, args ...any) *Poison {
	return &Poison{Code: code, Reason: fmt.Sprintf(format, args...)}
}

// Error returns the reason.
func (p *Poison) Error() string { return p.Reason }

// Reason codes of poison.
const (
	PoisonEventIDNull     = "event-id-null"
	PoisonEventIDEmpty    = "event-id-empty"
	PoisonNoType          = "event-type-missing" // which CloudEvents want
	PoisonSubjectInvalid  = "subject-invalid"
	PoisonSubjectReserved = "subject-reserved"
	PoisonSubjectTooLong  = "subject-too-long"
	PoisonSubjectUncover  = "subject-not-in-stream"
	PoisonHeadersInvalid  = "headers-invalid"
	PoisonHeadersTooLarge = "headers-too-large"
	PoisonNotUTF8         = "not-utf8"
	PoisonNotNumber       = "not-a-number"
	PoisonBytea           = "bytea-invalid"
	PoisonTooLarge        = "message-too-large"
	PoisonRowTooLarge     = "row-too-large"
	PoisonRefused         = "refused" // by the server, for this message alone
)
