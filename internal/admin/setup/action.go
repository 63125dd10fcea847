package setup

import (
	"encoding/json"

	"github.com/outbox-cdc/outbox-cdc/internal/reconcile"
)

// Part is something that setup creates or uninstall removes.
type Part string

// The parts, in the order in which they are reported. The stream is created first; see apply.go.
const (
	PartOutboxTable Part = "table"
	PartTables      Part = "tables"
	PartArchive     Part = "archive"
	PartPublication Part = "publication"
	PartStream      Part = "stream"
	PartDefinition  Part = "definition"
	PartBackfill    Part = "backfill"
	PartSlot        Part = "slot"

	// Only [Uninstall] reports these parts.
	PartEvents  Part = "events"
	PartRecords Part = "records"
	PartSchema  Part = "schema"
)

// The values of Action.Result and Removal.Result. Setup turns ResultMissing into ResultCreated, or into
// ResultExists if a concurrent setup was first. An uninstall reports a part as missing, dropped or kept.
const (
	ResultExists  = "exists"
	ResultMissing = "missing"
	ResultCreated = "created"
	ResultDropped = "dropped"
	ResultKept    = "kept"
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

func existing(part Part, name string) *Action {
	return &Action{Part: part, Name: name, Result: ResultExists}
}

// Removal is what [Uninstall] has done, or would do, about a part.
type Removal struct {
	Part   Part   `json:"part"`
	Name   string `json:"name"`
	Result string `json:"result"`

	// Reason says why a part is kept. Command removes it, and is empty if something else may need it.
	Reason  string `json:"reason,omitempty"`
	Command string `json:"command,omitempty"`
}
