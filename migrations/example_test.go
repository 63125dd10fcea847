package migrations_test

import (
	"fmt"

	"github.com/outbox-cdc/outbox-cdc/migrations"
)

// This example prepares one script per migration, for use with another migration tool.
func Example() {
	set := migrations.Outbox("public", "outbox")
	scripts := map[string]string{}

	for _, migration := range set.Migrations {
		// Unlike migration.SQL, the script also records the version, which the forwarder checks.
		step := set
		step.Migrations = []migrations.Migration{migration}
		scripts[migration.Name] = step.Script()

		fmt.Println(migration.Name)
	}

	// Output:
	// 001_events
	// 002_state
}
