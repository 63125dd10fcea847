package check_test

import (
	"slices"
	"strings"
	"testing"

	"github.com/outbox-cdc/outbox-cdc/internal/admin/setup"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/rules"
	"github.com/outbox-cdc/outbox-cdc/internal/store/catalog"
	"github.com/outbox-cdc/outbox-cdc/internal/test/setuptest"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

const appendEventSQL = "SELECT outbox_append('order', '1', 'OrderPlaced')"

// failedRehearsals returns the commands that would fail.
func failedRehearsals(findings rules.Findings) []string {
	var commands []string

	for _, finding := range findings {
		if command, _, found := strings.Cut(finding.Message, " would fail: "); found && finding.Level == rules.LevelFail {
			commands = append(commands, command)
		}
	}

	return commands
}

func expectBothRehearsalsPass(t *testing.T, findings rules.Findings) {
	t.Helper()

	isOther := func(f rules.Finding) bool { return f.Code != fault.CodeRehearsalOK }
	if passed := slices.DeleteFunc(slices.Clone(findings), isOther); len(passed) != 2 {
		t.Errorf("%d rehearsals passed, want 2: %v", len(passed), findings)
	}
}

func TestRehearsalFindsWhatTheCatalogHides(t *testing.T) {
	for sql, want := range map[string][]string{
		"ALTER TABLE outbox_cdc.outbox_receipt ADD CHECK (number IS NULL) NOT VALID":                       {"start"},
		"ALTER TABLE outbox_cdc.outbox_source ADD CHECK (audit_revision = 0) NOT VALID":                    {"start", "recover"},
		"ALTER TABLE outbox_cdc.outbox_dead_letter DROP CONSTRAINT outbox_dead_letter_source_position_key": {"start"},
		"ALTER TABLE outbox_cdc.outbox_gap ADD tenant text NOT NULL":                                       {"recover"},
	} {
		t.Run(sql, func(t *testing.T) {
			o := setuptest.New(t)
			o.Exec(appendEventSQL, sql)

			findings := checkAll(t, o, unreachableNATS)
			if got := failedRehearsals(findings); !slices.Equal(got, want) {
				t.Errorf("%v would fail, want %v: %v", got, want, findings)
			}
		})
	}
}

func TestRehearsalNeitherWaitsNorLeavesATrace(t *testing.T) {
	const traceSQL = `
		SELECT concat_ws(' ',
			(SELECT count(*) FROM outbox_cdc.outbox_receipt),
			(SELECT count(*) FROM outbox_cdc.outbox_gap),
			(SELECT count(*) FROM outbox_cdc.outbox_source),
			(SELECT is_called FROM outbox_cdc.outbox_dead_letter_id_seq),
			(SELECT count(*) FROM pg_logical_slot_peek_binary_changes(
				$1::text::name, NULL, NULL, 'proto_version', '1', 'publication_names', $1::text)))`

	o := setuptest.New(t)
	o.Exec(appendEventSQL)
	before := testenv.Query(t, o.URL, traceSQL, o.Slot)

	// A writer, a vacuum, a leader and a recovery are all in the middle of their work.
	_, err := testenv.Connect(t, o.URL).Exec(o.Context(), o.Expand(`
		BEGIN;
		SELECT outbox_append('order', '2', 'OrderPlaced');
		LOCK outbox IN SHARE UPDATE EXCLUSIVE MODE;
		INSERT INTO outbox_cdc.outbox_receipt (source, state, number) VALUES ('{name}', 'stored', 2);
		UPDATE outbox_cdc.outbox_source SET leader = NULL;
		SELECT pg_advisory_lock(hashtext('outbox-cdc recover'), hashtext('{name}'))`))
	if err != nil {
		t.Fatal(err)
	}

	expectBothRehearsalsPass(t, checkAll(t, o, unreachableNATS))

	if after := testenv.Query(t, o.URL, traceSQL, o.Slot); !slices.Equal(after, before) {
		t.Errorf("the check changed %v to %v", before, after)
	}
}

func TestPrintedGrantsSufficeWithoutPublicPrivileges(t *testing.T) {
	o := setuptest.New(t)
	database := testenv.DatabaseName(t, o.URL)
	role := testenv.UniqueName("role")

	o.Exec(appendEventSQL, "REVOKE ALL ON DATABASE "+database+" FROM PUBLIC")
	for _, statement := range setup.RoleSQL(o.Outbox, catalog.Server{Database: database}) {
		o.Exec(strings.NewReplacer("ROLE outbox_cdc", "ROLE "+role, "TO outbox_cdc", "TO "+role).Replace(statement))
	}
	expectBothRehearsalsPass(t, checkAll(t, o.As(role), unreachableNATS))

	o.Exec("REVOKE TEMPORARY ON DATABASE " + database + " FROM " + role)
	findings := checkAll(t, o.As(role), unreachableNATS)
	expectFinding(t, findings, rules.LevelFail, fault.CodeServerTemporary, "GRANT TEMPORARY")

	applyFixes(o, findings, "GRANT TEMPORARY")
	expectBothRehearsalsPass(t, checkAll(t, o.As(role), unreachableNATS))
}

//test:slow
func TestCheckReportsOnBothServers(t *testing.T) {
	const noInbox = `authorization { users: [{user: u, password: pw, permissions: {subscribe: {deny: ["_INBOX.>"]}}}] }`

	const noJetStream = `accounts {
		WITH { jetstream: enabled, users: [{user: with, password: pw}] }
		WITHOUT { users: [{user: without, password: pw}] }
	}`

	t.Parallel()

	o := setuptest.New(t)
	accounts := testenv.NATS(t, noJetStream).URL()
	workingNATS := testenv.WithUser(t, accounts, "with", "pw")
	createStream(t, testenv.JetStream(t, workingNATS), o.Stream, nil)

	for name, test := range map[string]struct {
		postgres, nats string
		want           []fault.Code
	}{
		"both unreachable": {
			testenv.WithAddress(t, o.URL, "127.0.0.1:1"), unreachableNATS,
			[]fault.Code{fault.CodePostgresUnreachable, fault.CodeNATSUnreachable},
		},
		"unknown database": {
			testenv.Postgres(t).URL("unknown"), workingNATS,
			[]fault.Code{fault.CodePostgres},
		},
		"pooler": {
			testenv.PgBouncer(t, o.URL), workingNATS,
			[]fault.Code{fault.CodePooler},
		},
		"no JetStream": {
			o.URL, testenv.WithUser(t, accounts, "without", "pw"),
			[]fault.Code{fault.CodeSlotOK, fault.CodeRehearsalOK, fault.CodeStreamError},
		},
		"no inbox": {
			o.URL, testenv.WithUser(t, testenv.NATS(t, noInbox).URL(), "u", "pw"),
			[]fault.Code{fault.CodeSlotOK, fault.CodeRehearsalOK, fault.CodeNATSPermission},
		},
	} {
		t.Run(name, func(t *testing.T) {
			broken := o
			broken.URL = test.postgres

			findings := checkAll(t, broken, test.nats)
			for _, code := range test.want {
				if !findings.Has(code) {
					t.Errorf("no %s in %v", code, findings)
				}
			}

			if findings.Fault() == nil {
				t.Errorf("the check passed: %v", findings)
			}
		})
	}
}
