package slot

import (
	"context"
	"fmt"

	"github.com/jackc/pgx/v5"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
)

// outboxRelationsSQL selects the OIDs of the table @outbox and of its partitions.
const outboxRelationsSQL = `
	SELECT to_regclass(@outbox::text)::oid
	UNION
	SELECT relid::oid FROM pg_partition_tree(to_regclass(@outbox::text))`

const isOutboxRelationSQL = `
	SELECT to_regclass(@outbox::text) IS NOT NULL,
	       coalesce(@relation::oid IN (` + outboxRelationsSQL + `), false)`

// IsOutboxRelation reports whether a relation in the WAL contains rows of the outbox table: as one
// of its partitions, or as the table itself under a former name.
func IsOutboxRelation(ctx context.Context, conn *pg.Conn, table decode.TableName, relation decode.Relation) (bool, error) {
	var tableExists, matches bool

	args := pgx.StrictNamedArgs{"outbox": table.Sanitize(), "relation": relation.OID}
	if err := conn.QueryRow(ctx, isOutboxRelationSQL, args).Scan(&tableExists, &matches); err != nil {
		return false, fmt.Errorf("look up relation %s: %w", relation.Table(), err)
	}

	// After ALTER TABLE outbox RENAME TO events, nothing matches. Answering false would have the
	// caller ignore the rows of the renamed outbox.
	if !tableExists {
		message := fmt.Sprintf("table %s does not exist, and the publication includes %s", table, relation.Table())

		return false, fault.NewOperator(fault.CodeTableMissing, message, "", nil)
	}

	return matches, nil
}
