package status

import (
	"context"
	"time"

	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/rules"
)

// primariesInterval limits the search for a second primary, which connects to every host.
const primariesInterval = 30 * time.Second

// PrimaryCheck remembers the last result of [rules.OnePrimary]. The observers of one database can
// share it, but not concurrently. The zero value is ready to use.
type PrimaryCheck struct {
	err       error
	expiresAt time.Time
}

func (c *PrimaryCheck) result(ctx context.Context, postgres pg.Config) error {
	if time.Now().After(c.expiresAt) {
		c.err = rules.OnePrimary(ctx, postgres)
		c.expiresAt = time.Now().Add(primariesInterval)
	}

	return c.err
}
