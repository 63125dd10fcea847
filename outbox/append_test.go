package outbox_test

import (
	"context"
	"database/sql"
	"testing"

	"github.com/outbox-cdc/outbox-cdc/outbox"
)

// countingTx wraps a transaction, as an ORM does.
type countingTx struct {
	*sql.Tx
	statements int
}

func (tx *countingTx) ExecContext(context.Context, string, ...any) (sql.Result, error) {
	tx.statements++

	return nil, nil
}

func TestAppendSQLAcceptsOnlyTransactions(t *testing.T) {
	tx := &countingTx{}

	_, err := outbox.AppendSQL(t.Context(), tx, outbox.Event{AggregateType: "order", AggregateID: "42", Type: "OrderPlaced"})
	if err != nil || tx.statements != 1 {
		t.Errorf("got %d statements and the error %v, want one statement", tx.statements, err)
	}

	for _, notATransaction := range []any{&sql.DB{}, &sql.Conn{}} {
		if _, isAccepted := notATransaction.(outbox.SQLTx); isAccepted {
			t.Errorf("%T implements SQLTx", notATransaction)
		}
	}
}
