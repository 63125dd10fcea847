package setup

import (
	"context"
	"fmt"

	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/store/ledger"
	"github.com/outbox-cdc/outbox-cdc/internal/store/stream"
)

// RecordStream copies the configuration of the outbox's stream to PostgreSQL. If someone deletes the
// stream, NATS forgets its limits and replicas, and the recover or setup command recreates it from this copy.
// Nothing is recorded if the stream is missing or would not accept the outbox's events.
func RecordStream(ctx context.Context, conn *pg.Conn, nats *stream.Client, outbox definition.Outbox) error {
	info, err := nats.StreamStatus(ctx, outbox.Stream)
	if err != nil {
		return err
	}

	if isUsable := info.Validate(outbox.Subject) == nil; !isUsable {
		return nil
	}

	config, err := nats.ReadConfig(ctx, outbox.Stream)
	if err != nil {
		return err
	}

	return ledger.New(conn, outbox).Source.RecordStreamConfig(ctx, config)
}

// ReplaceStream creates the missing stream of a stored outbox. If the server refuses, the hint of the error says
// who can create the stream, or how.
func ReplaceStream(ctx context.Context, nats *stream.Client, outbox definition.Outbox, config stream.Config) error {
	err := nats.CreateFromConfig(ctx, outbox.Stream, config)
	recoverCommand := outbox.Command("recover")

	switch {
	case fault.Is(err, fault.CodeNATSPermission):
		message := fmt.Sprintf("stream %q does not exist, and this NATS user may not create it", outbox.Stream)
		hint := "repeat the command with the credentials of the NATS administrator, for example in NATS_URL"

		return fault.NewOperator(fault.CodeNATSPermission, message, hint, nil)

	case stream.HasTooFewServers(err) && config.Replicas() > 1:
		message := fmt.Sprintf("NATS has too few servers for the %d replicas of the stream: start any server that is down, or use fewer replicas", config.Replicas())
		hint := outbox.Command("setup --no-slot --replicas 1") + " # then run " + recoverCommand

		return fault.NewOperator(fault.CodeStreamError, message, hint, err)

	case stream.IsRejection(err):
		hint := fmt.Sprintf("decide which setting to change in the configuration that %s prints; "+
			"as the NATS administrator, create the stream with nats stream add --config FILE; then run %s",
			outbox.Command("recover --dry-run"), recoverCommand)

		return fault.NewOperator(fault.CodeStreamError, "", hint, err)

	default:
		return err
	}
}
