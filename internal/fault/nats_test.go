package fault

import (
	"errors"
	"fmt"
	"io"
	"strings"
	"testing"

	"github.com/nats-io/nats.go/jetstream"

	"github.com/outbox-cdc/outbox-cdc/sink"
)

func TestNATSErrorsGetAClassCodeAndHint(t *testing.T) {
	apiError := func(code jetstream.ErrorCode) error {
		return &sink.Error{Kind: sink.ErrAPI, Err: &jetstream.APIError{ErrorCode: code}}
	}
	otherSubjects := sink.StreamStatus{Exists: true, Name: "S", Subjects: []string{"other.>"}}

	for _, tc := range []struct {
		err   error
		class Class
		code  Code
		hint  string
	}{
		{sink.ErrResync, Transient, CodeStreamResync, ""},
		{&sink.Error{Kind: sink.ErrUnreachable, Err: io.EOF}, Transient, CodeNATSUnreachable, ""},
		{&sink.Error{Kind: sink.ErrHandshake, Err: io.EOF}, Transient, CodeNATSUnreachable, "tls_first"},
		{&sink.Error{Kind: sink.ErrAuthorization, Err: io.EOF}, Operator, CodeNATSAuthorization, "--nats-creds"},
		{apiError(jetstream.JSErrCodeStreamNotFound), Operator, CodeStreamError, "outbox-cdc setup"},
		{apiError(65535), Operator, CodeStreamError, ""},
		{&sink.PublishError{Stream: "S", Code: 10077}, Transient, CodeStreamRejected, "nats stream edit S --max-bytes"},
		{sink.StreamStatus{}.Validate("a"), Operator, CodeStreamMissing, "outbox-cdc setup #"},
		{otherSubjects.Validate("a.{topic}"), Operator, CodeStreamUnusable, "nats stream edit S --subjects 'other.>,a.>'"},
		{sink.LegacyVersion.CheckReplicas("S", 3), Operator, CodeStreamVersion, "upgrade"},
	} {
		got := Classify(fmt.Errorf("wrapped: %w", tc.err))

		if got.Class != tc.class || got.Code != tc.code {
			t.Errorf("%v: got class %d and code %s, want %d and %s", tc.err, got.Class, got.Code, tc.class, tc.code)
		}
		if !strings.Contains(got.Hint, tc.hint) {
			t.Errorf("%v: hint %q does not contain %q", tc.err, got.Hint, tc.hint)
		}
		if !errors.Is(got, tc.err) {
			t.Errorf("%v: the cause is lost", tc.err)
		}
	}
}

func TestInvalidNATSConfigurationNamesTheFlag(t *testing.T) {
	got := Classify(sink.ClientConfig{CredsFile: "/no/such"}.Validate())

	if got.Class != Usage || !strings.HasPrefix(got.Error(), "--nats-creds: ") {
		t.Errorf("got %v with class %d", got, got.Class)
	}
}
