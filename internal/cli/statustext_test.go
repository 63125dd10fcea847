package cli

import (
	"strings"
	"testing"

	"github.com/outbox-cdc/outbox-cdc/internal/admin/show"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/status"
	"github.com/outbox-cdc/outbox-cdc/internal/store/slot"
	"github.com/outbox-cdc/outbox-cdc/sink"
)

const sampleLSN = "0/15990A0"

func healthyDocument() status.Document {
	var doc status.Document

	doc.Verdict.Code = "delivering"
	doc.Slot = slot.Info{Name: "outbox", Exists: true, ConfirmedFlushLSN: new(sampleLSN), WALStatus: new("reserved")}
	doc.Publication = status.Publication{Name: "outbox_pub", Exists: true}
	doc.Stream.Mode = new(sink.ModeFastBatch)

	return doc
}

func TestHealthyStatusOmitsInternals(t *testing.T) {
	text := formatStatus(healthyDocument())

	for _, value := range []string{sampleLSN, "reserved", "outbox_pub", string(sink.ModeFastBatch)} {
		if strings.Contains(text, value) {
			t.Errorf("the status shows %q:\n%s", value, text)
		}
	}
}

func TestStatusShowsInternalsThatMatter(t *testing.T) {
	for value, change := range map[string]func(*status.Document){
		"single":      func(doc *status.Document) { doc.Stream.Mode = new(sink.ModeSingle) },
		"unreserved":  func(doc *status.Document) { doc.Slot.WALStatus = new("unreserved") },
		"wal_removed": func(doc *status.Document) { doc.Slot.InvalidationReason = new("wal_removed") },
		"outbox_pub":  func(doc *status.Document) { doc.Verdict.Code = string(fault.CodePublicationTable) },
	} {
		doc := healthyDocument()
		change(&doc)

		if text := formatStatus(doc); !strings.Contains(text, value) {
			t.Errorf("the status does not show %q:\n%s", value, text)
		}
	}
}

func TestShowOmitsThePosition(t *testing.T) {
	event := &show.Event{Position: new("1:" + sampleLSN + ":0")}

	if text := formatEvent(event); strings.Contains(text, sampleLSN) {
		t.Errorf("show prints an LSN:\n%s", text)
	}
}
