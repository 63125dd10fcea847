package fault

import (
	"errors"
	"fmt"
	"testing"

	"github.com/jackc/pgerrcode"
	"github.com/jackc/pgx/v5/pgconn"
)

func TestSQLStateDeterminesExitCodeAndHint(t *testing.T) {
	tests := []struct {
		state    string
		exitCode int
		hint     string
	}{
		{pgerrcode.AdminShutdown, ExitFailed, ""},
		{pgerrcode.IdleSessionTimeout, ExitFailed, ""},
		{pgerrcode.TooManyConnections, ExitFailed, ""},
		{pgerrcode.FeatureNotSupported, ExitOperator, ""},
		{pgerrcode.UndefinedTable, ExitOperator, ""},
		{pgerrcode.InvalidPassword, ExitOperator, "check the user and password in --database-url or the password file"},
		{pgerrcode.InternalError, ExitOperator, ""},
	}

	for _, test := range tests {
		err := fmt.Errorf("wrapped: %w", &pgconn.PgError{Code: test.state})

		if got := ExitCode(err); got != test.exitCode {
			t.Errorf("%s: exit code %d, want %d", test.state, got, test.exitCode)
		}
		if got := Classify(err).Hint; got != test.hint {
			t.Errorf("%s: hint %q, want %q", test.state, got, test.hint)
		}
	}
}

func TestRecoveryDependsOnTheCodeAlone(t *testing.T) {
	if !NeedsNewSlot(NewOperator(CodeSlotLost, "lost", "another hint", nil)) {
		t.Error("a lost slot does not need recovery")
	}

	// These mean a lost slot only to the statements that read one.
	for _, state := range []string{pgerrcode.UndefinedFile, pgerrcode.UndefinedObject, pgerrcode.ObjectNotInPrerequisiteState} {
		if NeedsNewSlot(&pgconn.PgError{Code: state}) {
			t.Errorf("SQLSTATE %s of an unknown statement triggered recovery", state)
		}
	}

	if NeedsNewSlot(NewOperator(CodeMissing, "gap", "outbox-cdc recover", nil)) {
		t.Error("the hint triggered recovery")
	}
}

func TestCodesBelongToTheComponentTheyName(t *testing.T) {
	components := map[Code]Component{
		CodeSlotLost:             ComponentSlot,
		CodeDeadLetterPrivileges: ComponentDeadLetter,
		CodeSlotsUsed:            ComponentNone,
		CodeReceiptsFailing:      ComponentNone,
	}

	for code, want := range components {
		if got := code.Component(); got != want {
			t.Errorf("%s concerns %q, want %q", code, got, want)
		}
	}
}

func TestAnErrorIsOneLineWithItsHint(t *testing.T) {
	tests := []struct {
		err     error
		message string
		hint    string
	}{
		{NewOperator(CodeSlotLost, "slot x is lost", "outbox-cdc recover", nil), "slot x is lost", "outbox-cdc recover"},
		{NewTransient("no response", "", errors.New("a\nb")), "no response: a b", "outbox-cdc check"},
		{NewUsage("--slot is empty", ""), "--slot is empty", "outbox-cdc --help"},
	}

	for _, test := range tests {
		message, hint := Describe(test.err, "outbox-cdc check")
		if message != test.message || hint != test.hint {
			t.Errorf("got %q with hint %q, want %q with hint %q", message, hint, test.message, test.hint)
		}
	}
}
