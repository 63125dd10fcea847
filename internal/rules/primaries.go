package rules

import (
	"context"

	"github.com/dustin/go-humanize/english"

	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
)

// OnePrimary fails if the URL leads to several servers that accept writes, as when a former primary keeps
// running after a failover. Whatever a command finds on one of them says nothing about the events on the
// other. It blocks like [pg.RivalPrimaries].
func OnePrimary(ctx context.Context, postgres pg.Config) error {
	rivals := pg.RivalPrimaries(ctx, postgres)
	if rivals == nil {
		return nil
	}

	message := "more than one PostgreSQL server accepts writes: " + english.WordSeries(rivals, "and")

	return fault.NewOperator(fault.CodeTwoPrimaries, message, "decide which server is the primary, and stop the other one", nil)
}
