package sink

import (
	"strings"
	"testing"

	"github.com/outbox-cdc/outbox-cdc/internal/wire"
)

func TestNoRowCanSetAHeaderThatTheForwarderSets(t *testing.T) {
	own := []string{
		hdrMsgID, hdrExpectedStream, hdrExpectedLastSeq, HeaderPosition, HeaderSource, HeaderEventID, HeaderRepublished,
		hdrPayloadNull, "Status", "Description",
	}
	for _, a := range attributeHeaders {
		own = append(own, a.name)
	}
	for _, name := range own {
		if !wire.ReservedHeader(name) || !wire.ReservedHeader(strings.ToUpper(name)) {
			t.Errorf("header %s is not reserved", name)
		}
	}
	for _, name := range []string{"tenant", "tracestate", hdrTraceparent, "Natsy", "Outbox-Drill", "ce-id"} {
		if wire.ReservedHeader(name) {
			t.Errorf("header %s is reserved", name)
		}
	}
}
