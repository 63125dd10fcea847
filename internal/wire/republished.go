package wire

import "strings"

// The forwarder usually reads an event from the replication slot. If it publishes an event from the
// outbox table instead, [HeaderRepublished] gives the reason. These two reasons supply an event that
// the stream does not have. Any other, such as a replay, adds a copy at an operator's request.
//
// The header says "recover" for both. A backfill differs only in that its message ID ends with
// "~<position>", where the position is the message's place in the order of the WAL.
const (
	ReasonRecover  = "recover"
	ReasonBackfill = "backfill"
)

// IsRequestedCopy reports whether the reason for republishing denotes an additional copy of an event.
// A recovery or backfill does not: it publishes only events that the stream is missing.
func IsRequestedCopy(reason string) bool {
	return reason != "" && reason != ReasonRecover && reason != ReasonBackfill
}

// RepublishedHeader returns the value of [HeaderRepublished] for a reason.
func RepublishedHeader(reason string) string {
	if reason == ReasonBackfill {
		return ReasonRecover
	}

	return reason
}

// RepublishedReason is the inverse of [RepublishedHeader]. If the header says "recover", the message
// ID decides:
//
//	<UUID>                          a recovery
//	<UUID>~<position>               a backfill
//	<source>/<event ID>~<position>  either, because such an ID always has a position; taken for a recovery
func RepublishedReason(header, messageID string) string {
	id, _, hasPosition := strings.Cut(messageID, "~")
	isUUID := !strings.Contains(id, "/")

	if header == ReasonRecover && isUUID && hasPosition {
		return ReasonBackfill
	}

	return header
}
