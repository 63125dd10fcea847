package rules

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"strings"
	"time"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/store/catalog"
	"github.com/outbox-cdc/outbox-cdc/internal/store/outboxtable"
	"github.com/outbox-cdc/outbox-cdc/internal/wire"
	"github.com/outbox-cdc/outbox-cdc/sink"
)

// newestRowTimeout keeps a locked or very large table from delaying a command for a sample.
const newestRowTimeout = 3 * time.Second

// Preview is the message that a row would become. Its payload, and the values that come from the
// headers column, are replaced by descriptions in angle brackets.
type Preview struct {
	Subject string            `json:"subject"`
	Headers map[string]string `json:"headers"`
	Body    string            `json:"body"`
}

// NewestRow encodes the newest row of the table, and warns if the result is probably not what the
// user wants. subjects are those of the stream, or empty if they are unknown.
//
// The preview is nil unless the mapping fits the table and a row could be read and encoded.
func NewestRow(ctx context.Context, conn *pg.Conn, inst *catalog.Installation, subjects []string) (*Preview, Findings) {
	if inst.Table == nil || Columns(inst).Fault() != nil {
		return nil, nil
	}

	outbox := inst.Outbox

	template, err := sink.ParseTemplate(outbox.Subject, outbox.Columns)
	if err != nil {
		return nil, nil
	}

	ctx, cancel := context.WithTimeout(ctx, newestRowTimeout)
	defer cancel()

	// Forwarding does not depend on reading the table, and other checks report missing privileges.
	event, err := outboxtable.ReadNewestRow(ctx, conn, outbox)
	if err != nil || event == nil {
		return nil, nil
	}

	var fs Findings

	encoder := sink.NewEncoder(sink.EncoderConfig{
		Template: template,
		Format:   outbox.Format,
		SystemID: "<system identifier>",
		Source:   outbox.Source,
	})

	message, poison := encoder.Encode(event)
	if poison != nil {
		fs.Warn(fault.CodeTableNewestRow, "correct the rows, or change --columns, --subject or --payload-type",
			"rows like the newest of %s become dead letters: %s", outbox.Table, poison.Reason)

		return nil, fs
	}

	stream := sink.StreamStatus{Subjects: subjects}
	if len(subjects) > 0 && !stream.CoversAll(message.Subject) {
		fix := fmt.Sprintf("nats stream edit %s --subjects %s",
			outbox.Stream, definition.QuoteShell(strings.Join(subjects, ",")+","+message.Subject))

		fs.Warn(fault.CodeTableTopic, fix,
			"rows like the newest of %s become dead letters: stream %s does not have subject %s",
			outbox.Table, outbox.Stream, message.Subject)
	}

	if traceparent := event.Value(decode.FieldTraceparent); len(traceparent) > 0 && sink.TraceID(traceparent) == nil {
		mapping := outbox.Columns
		_ = mapping.Set(decode.FieldTraceparent.String(), "") // Only an extra column can be rejected.

		fs.Warn(fault.CodeTableNewestRow, asStored(outbox).FixCommand(definition.SettingColumns, definition.FormatMapping(mapping)),
			"column %s of the newest row of %s is not a W3C traceparent: consumers cannot continue its trace",
			pg.ReadableIdentifier(outbox.Columns.Column(decode.FieldTraceparent)), outbox.Table)
	}

	if HasUndeclaredJSON(event, outbox.Columns) {
		fs.Warn(fault.CodeTableNewestRow, PayloadTypeHint(outbox),
			"the newest row of %s has JSON in a text column: consumers receive it as a string", outbox.Table)
	}

	return newPreview(event, message, outbox.Format), fs
}

// PayloadTypeHint returns the fix for an event for which [HasUndeclaredJSON] is true.
func PayloadTypeHint(outbox definition.Outbox) string {
	// The definition may well be stored by the time that this is read.
	if outbox.Phase == definition.Proposed {
		return "give setup --payload-type json, or text to keep it a string; add --update once the outbox is set up"
	}
	return outbox.FixCommand(definition.SettingPayloadType, string(decode.PayloadJSON)) + " # or text, to keep it a string"
}

// HasUndeclaredJSON reports whether a text payload of unspecified type is a JSON object or array.
func HasUndeclaredJSON(event *decode.Event, mapping decode.Mapping) bool {
	if mapping.PayloadType != "" || event.Kind(decode.FieldPayload) != decode.KindOther {
		return false
	}

	payload := bytes.TrimSpace(event.Value(decode.FieldPayload))

	return json.Valid(payload) && (payload[0] == '{' || payload[0] == '[')
}

func newPreview(event *decode.Event, message *sink.Message, format sink.Format) *Preview {
	preview := &Preview{Subject: message.Subject, Headers: map[string]string{}, Body: bodyShape(event, message, format)}

	for name, value := range message.Headers {
		isOurs := wire.ReservedHeader(strings.ToLower(name)) || name == wire.HeaderContentType

		switch {
		case name == wire.HeaderPosition:
			value = "<position>"
		case name == wire.HeaderMsgID:
			value = strings.Replace(value, "~"+event.Position.String(), "~<position>", 1)
		case !isOurs:
			value = "<value>"
		}

		preview.Headers[name] = value
	}

	return preview
}

// bodyShape returns the body of a message with a description in place of the payload.
func bodyShape(event *decode.Event, message *sink.Message, format sink.Format) string {
	payload := event.Value(decode.FieldPayload)
	if payload == nil {
		return string(message.Body())
	}

	member := `,"payload":`
	description := "<string>"

	switch event.Kind(decode.FieldPayload) {
	case decode.KindBytea:
		member = `,"payloadBase64":`
		description = "<bytes>"
	case decode.KindJSON, decode.KindJSONText:
		description = "<JSON>"
	default:
	}

	if format == sink.FormatPayload || format == sink.FormatCloudEvents {
		return description
	}

	// The payload is the last member. Those before it are numbers, or strings whose quotes are escaped.
	attributes, _, found := strings.Cut(string(message.Body()), member)
	if !found {
		return description
	}

	return attributes + member + description + "}"
}
