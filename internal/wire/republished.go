package wire

import "strings"

// An event usually comes through the slot. One that is published from its row instead has a reason,
// which the header Outbox-Republished carries. A recovery or a backfill yields the original message
// of an event that the stream does not have. Any other reason, such as a replay, yields a copy.

// The reasons that yield an original. [HeaderRepublished] is ReasonRecover for both; a backfill
// differs only by the position in its message ID.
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
