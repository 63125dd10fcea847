package slot

import "testing"

func TestStandbyNamesAreReadAsByTheServer(t *testing.T) {
	const forwarder = "outbox-cdc outbox host[1]"

	tests := []struct {
		names    StandbyNames
		required int
		isQuorum bool
		matches  bool
	}{
		{names: ``},
		{names: `db2, db3`, required: 1},
		{names: `2`, required: 1},
		{names: `anywhere`, required: 1},
		{names: `"any 2 (*)"`, required: 1},
		{names: `*`, required: 1, matches: true},
		{names: `2(db2,"*")`, required: 2, matches: true},
		{names: ` First 3 (a, b, c)`, required: 3},
		{names: `ANY 2 (db2, "OUTBOX-CDC outbox host[1]")`, required: 2, isQuorum: true, matches: true},
	}

	for _, test := range tests {
		if got := test.names.Required(); got != test.required {
			t.Errorf("%s requires %d servers, want %d", test.names, got, test.required)
		}
		if got := test.names.isQuorum(); got != test.isQuorum {
			t.Errorf("%s is a quorum: %t", test.names, got)
		}
		if got := test.names.Matches(forwarder); got != test.matches {
			t.Errorf("%s matches the forwarder: %t", test.names, got)
		}
	}
}
