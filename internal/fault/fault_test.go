package fault

import (
	"errors"
	"fmt"
	"os"
	"regexp"
	"strings"
	"testing"

	"github.com/jackc/pgerrcode"
	"github.com/jackc/pgx/v5/pgconn"
)

func TestHintsNameOnlyCommandsThatExist(t *testing.T) {
	command := regexp.MustCompile(`^(nats[ -]|outbox-cdc (setup|check|recover)( --[a-z-]+( [A-Z0-9]+)?)?$)`)

	for code, policy := range jetStreamPolicies {
		if policy.hint != "" && !command.MatchString(policy.hint) {
			t.Errorf("JetStream error %d has hint %q", code, policy.hint)
		}
	}
}

func TestSQLStateDeterminesExitCodeAndHint(t *testing.T) {
	tests := []struct {
		state    string
		exitCode int
		hint     string
	}{
		{pgerrcode.AdminShutdown, ExitFailed, ""},
		{pgerrcode.IdleSessionTimeout, ExitFailed, ""},
		{pgerrcode.TooManyConnections, ExitFailed, ""},
		{pgerrcode.ProtocolViolation, ExitOperator, hintPooler},
		{pgerrcode.FeatureNotSupported, ExitOperator, "outbox-cdc check"},
		{pgerrcode.UndefinedFile, ExitOperator, "outbox-cdc recover"},
		{pgerrcode.UndefinedTable, ExitOperator, "outbox-cdc setup"},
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

func TestUnknownServerErrorsRequireAnOperator(t *testing.T) {
	if err := classifyJetStream(CodeStreamError, 65535, nil); err.Class != Operator {
		t.Errorf("JetStream: got class %d", err.Class)
	}
	if err := classifySQLState("", nil); err.Class != Operator {
		t.Errorf("PostgreSQL: got class %d", err.Class)
	}
}

func TestRecoveryDependsOnTheCodeAlone(t *testing.T) {
	if !NeedsNewSlot(NewOperator(CodeSlotLost, "lost", "another hint", nil)) {
		t.Error("a lost slot does not need recovery")
	}
	if !NeedsNewSlot(&pgconn.PgError{Code: pgerrcode.UndefinedFile}) {
		t.Error("removed WAL does not need recovery")
	}
	if NeedsNewSlot(NewOperator(CodePoison, "poison", HintRecover, nil)) {
		t.Error("the hint triggered recovery")
	}
}

// Constants cannot be enumerated at run time, so this test reads their declarations.
func TestCodesBelongToTheComponentTheyName(t *testing.T) {
	source, err := os.ReadFile("code.go")
	if err != nil {
		t.Fatal(err)
	}

	declarations := regexp.MustCompile(`Code = "(.+)"`).FindAllStringSubmatch(string(source), -1)
	if len(declarations) == 0 {
		t.Fatal("code.go declares no codes")
	}

	for _, declaration := range declarations {
		code := declaration[1]

		for component := range componentCodes {
			if strings.HasPrefix(code, string(component)+"-") && Code(code).Component() != component {
				t.Errorf("componentCodes does not list %s under %s", code, component)
			}
		}
	}
}

func TestAnErrorIsOneLineWithItsHint(t *testing.T) {
	tests := []struct {
		err     error
		message string
		hint    string
	}{
		{NewOperator(CodeSlotLost, "slot x is lost", HintRecover, nil), "slot x is lost", "outbox-cdc recover"},
		{NewTransient("no response", "", errors.New("a\nb")), "no response: a b", "outbox-cdc check"},
		{NewUsage("--slot is empty", ""), "--slot is empty", "outbox-cdc --help"},
	}

	for _, test := range tests {
		message, hint := Describe(test.err)
		if message != test.message || hint != test.hint {
			t.Errorf("got %q with hint %q, want %q with hint %q", message, hint, test.message, test.hint)
		}
	}
}
