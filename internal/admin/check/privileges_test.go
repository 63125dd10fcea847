package check_test

import (
	"slices"
	"strings"
	"testing"

	"github.com/outbox-cdc/outbox-cdc/internal/admin/setup"
	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/rules"
	"github.com/outbox-cdc/outbox-cdc/internal/store/catalog"
	"github.com/outbox-cdc/outbox-cdc/internal/test/setuptest"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

// applyFixes runs the fixes that contain a text, and returns the codes of their findings.
func applyFixes(o setuptest.Outbox, findings rules.Findings, text string) []fault.Code {
	var codes []fault.Code

	for _, finding := range findings {
		if strings.Contains(finding.Fix, text) {
			o.Exec(finding.Fix)
			codes = append(codes, finding.Code)
		}
	}

	return codes
}

func TestFixesOfMissingPrivilegesWork(t *testing.T) {
	o := setuptest.New(t)
	role := testenv.UniqueName("role")
	o.Exec("CREATE ROLE "+role+" LOGIN REPLICATION", "ALTER TABLE outbox ENABLE ROW LEVEL SECURITY")

	// Without these privileges, the command would not get as far as a check.
	o.Exec(definition.GrantSQL(o.DefinitionTable(), role))

	want := []fault.Code{
		fault.CodeTableRowSecurity,
		fault.CodeSchemaPrivileges,
		fault.CodeDeadLetterPrivileges,
		fault.CodeReceiptPrivileges,
		fault.CodeReceiptPrivileges,
		fault.CodeReceiptPrivileges,
		fault.CodeReceiptPrivileges,
		fault.CodeTablePrivileges,
	}

	findings := checkAll(t, o.As(role), unreachableNATS)
	if got := applyFixes(o, findings, role); !slices.Equal(got, want) {
		t.Errorf("found %v, want %v", got, want)
	}

	findings = checkAll(t, o.As(role), unreachableNATS)
	if got := applyFixes(o, findings, role); len(got) > 0 {
		t.Errorf("found %v after the fixes", got)
	}
}

func TestCheckFindsTablesMoreOpenThanTheOutbox(t *testing.T) {
	testenv.Slow(t)

	const grantBoth = "GRANT INSERT ON outbox, outbox_cdc.outbox_receipt TO {name};"

	for name, sql := range map[string]string{
		"table privilege":    "GRANT INSERT ON outbox_cdc.outbox_receipt TO {name}",
		"column privilege":   "GRANT INSERT (event_ids) ON outbox_cdc.outbox_receipt TO {name}",
		"public":             "GRANT INSERT ON outbox_cdc.outbox_receipt TO PUBLIC",
		"gap":                "GRANT INSERT ON outbox_cdc.outbox_gap TO {name}",
		"update of receipts": "GRANT UPDATE (state) ON outbox_cdc.outbox_receipt TO {name}",
		"delete by producer": "GRANT INSERT ON outbox TO {name}; GRANT DELETE ON outbox_cdc.outbox_receipt TO {name}",
		"row-level security": grantBoth + "ALTER TABLE outbox ENABLE ROW LEVEL SECURITY",
	} {
		t.Run(name, func(t *testing.T) {
			o := setuptest.New(t)
			o.Exec("CREATE ROLE {name}", sql)

			findings := checkAll(t, o, unreachableNATS)
			expectFinding(t, findings, rules.LevelWarn, fault.CodeTableExposed, "REVOKE")

			applyFixes(o, findings, "REVOKE")
			if findings := checkAll(t, o, unreachableNATS); findings.Has(fault.CodeTableExposed) {
				t.Errorf("still exposed after the fix: %v", findings)
			}
		})
	}
}

func TestCheckNamesTrustedWritersWithoutWarning(t *testing.T) {
	o := setuptest.New(t)
	o.Exec(
		"CREATE ROLE {name}_producer",
		"CREATE ROLE {name}_forwarders",
		"CREATE ROLE {name} REPLICATION IN ROLE {name}_forwarders",
		"GRANT INSERT ON outbox, outbox_cdc.outbox_receipt TO {name}_producer",
		"GRANT INSERT ON outbox, outbox_cdc.outbox_receipt TO {name}_forwarders",
	)

	findings := checkAll(t, o, unreachableNATS)
	if findings.Has(fault.CodeTableExposed) {
		t.Errorf("unexpected warning: %v", findings)
	}

	namesWriters := func(f rules.Finding) bool {
		return f.Code == fault.CodeTableWriters && strings.Contains(f.Message, o.Expand("{name}_forwarders, {name}_producer"))
	}
	if !slices.ContainsFunc(findings, namesWriters) {
		t.Errorf("the writers are not named: %v", findings)
	}
}

func TestNoFixWidensAnApplicationsRole(t *testing.T) {
	o := setuptest.New(t)
	role := testenv.UniqueName("app")
	o.Exec("CREATE ROLE "+role+" LOGIN", "ALTER TABLE outbox ENABLE ROW LEVEL SECURITY",
		"REVOKE TEMPORARY ON DATABASE "+testenv.DatabaseName(t, o.URL)+" FROM PUBLIC",
		"REVOKE EXECUTE ON FUNCTION pg_try_advisory_lock(int, int) FROM PUBLIC",
		"GRANT USAGE ON SCHEMA outbox_cdc TO "+role, "GRANT SELECT ON ALL TABLES IN SCHEMA outbox_cdc TO "+role)

	findings := checkAll(t, o.As(role), unreachableNATS)
	if !findings.Has(fault.CodeReceiptPrivileges) || !findings.Has(fault.CodeServerRole) {
		t.Fatalf("the missing privileges are not reported: %v", findings)
	}

	for _, finding := range findings {
		if strings.Contains(finding.Fix, "TO "+role) || strings.Contains(finding.Fix, "ALTER ROLE "+role) {
			t.Errorf("%s: %s", finding.Code, finding.Fix)
		}
	}
}

// expectOnlyNATSFails is for the findings of a check with unreachableNATS.
func expectOnlyNATSFails(t *testing.T, findings rules.Findings) {
	t.Helper()

	for _, finding := range findings {
		if finding.Level == rules.LevelFail && finding.Code != fault.CodeNATSUnreachable {
			t.Errorf("unexpected failure: %v", finding)
		}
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
	expectOnlyNATSFails(t, checkAll(t, o.As(role), unreachableNATS))

	for _, test := range []struct {
		sql  string
		code fault.Code
		fix  string
	}{
		{"REVOKE TEMPORARY ON DATABASE " + database + " FROM " + role, fault.CodeServerTemporary, "GRANT TEMPORARY"},
		{"REVOKE EXECUTE ON FUNCTION pg_try_advisory_lock(int, int) FROM PUBLIC", fault.CodePostgres, "GRANT EXECUTE"},
		{"ALTER TABLE outbox_cdc.outbox_gap ENABLE ROW LEVEL SECURITY", fault.CodePostgres, "DISABLE ROW LEVEL SECURITY"},
		{"ALTER TABLE outbox_cdc.outbox_receipt DISABLE TRIGGER ALL", fault.CodePostgres, "ENABLE TRIGGER"},
	} {
		o.Exec(test.sql)
		findings := checkAll(t, o.As(role), unreachableNATS)
		expectFinding(t, findings, rules.LevelFail, test.code, test.fix)

		applyFixes(o, findings, test.fix)
		expectOnlyNATSFails(t, checkAll(t, o.As(role), unreachableNATS))
	}
}

func TestLoginRoleNeedsReplicationItself(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	admin := setuptest.Empty(t, testenv.Postgres(t))
	admin.Exec("CREATE ROLE {name}_group REPLICATION", "CREATE ROLE {name} LOGIN IN ROLE {name}_group",
		"ALTER ROLE {name} SET role = {name}_group",
		"ALTER DATABASE "+testenv.DatabaseName(t, admin.URL)+" OWNER TO {name}_group")

	o := admin.As(admin.Slot)
	if err := o.Setup(); !fault.Is(err, fault.CodeServerRole) {
		t.Errorf("setup: got %v, want %s", err, fault.CodeServerRole)
	}

	findings := checkAll(t, o, unreachableNATS)
	expectFinding(t, findings, rules.LevelFail, fault.CodeServerRole, o.Expand("ALTER ROLE {name} REPLICATION"))
	applyFixes(admin, findings, "REPLICATION")

	o.MustSetup()
	expectOnlyNATSFails(t, checkAll(t, o, unreachableNATS))
}
