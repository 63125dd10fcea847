package setup

import (
	"encoding/json"
	"errors"

	"github.com/jackc/pgerrcode"

	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/reconcile"
)

// Part is something that setup creates.
type Part string

// The parts, in the order in which they are reported. The stream is created first; see apply.go.
const (
	PartOutboxTable Part = "table"
	PartTables      Part = "tables"
	PartPublication Part = "publication"
	PartStream      Part = "stream"
	PartDefinition  Part = "definition"
	PartBackfill    Part = "backfill"
	PartSlot        Part = "slot"
)

// The values of Action.Result. Applying an action turns ResultMissing into one of the others.
const (
	ResultExists  = "exists"
	ResultMissing = "missing"
	ResultCreated = "created"
)

// Action describes what setup would do, or has done, about a part.
type Action struct {
	Part   Part   `json:"part"`
	Name   string `json:"name"`
	Result string `json:"result"`

	// SQL is the script that creates a missing part in PostgreSQL.
	SQL string `json:"sql,omitempty"`

	// Stream is the configuration of a missing stream.
	Stream json.RawMessage `json:"stream,omitempty"`

	// Rows is the outcome of a backfill that has been created.
	Rows *reconcile.BackfillResult `json:"rows,omitempty"`
}

// errExists means that a concurrent setup has created a part since it was found missing.
var errExists = errors.New("created concurrently")

func existing(part Part, name string) *Action {
	return &Action{Part: part, Name: name, Result: ResultExists}
}

// creationResult converts the error of an attempt to create a part into an Action.Result. Losing the
// race against a concurrent setup is not an error.
func creationResult(err error) (string, error) {
	switch {
	case err == nil:
		return ResultCreated, nil
	case errors.Is(err, errExists), isDuplicate(err):
		return ResultExists, nil
	default:
		return ResultMissing, err
	}
}

// isDuplicate reports whether a concurrent setup created the object first. If its transaction was
// still open, the conflict surfaces in a unique index of the catalog.
func isDuplicate(err error) bool {
	state := pg.SQLState(err)

	return state == pgerrcode.DuplicateObject || state == pgerrcode.UniqueViolation
}

// explainDenial gives a hint to the error of a DDL statement that the role may not run. The
// forwarder's least-privilege role is not meant to.
func explainDenial(err error) error {
	if pg.SQLState(err) != pgerrcode.InsufficientPrivilege {
		return err
	}

	const hint = "repeat the command as the owner of the outbox table and of the state schema: change the user in --database-url"

	return fault.NewOperator(fault.CodePostgres, "", hint, err)
}
