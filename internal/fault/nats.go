package fault

import (
	"cmp"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/nats-io/nats.go/jetstream"

	"github.com/outbox-cdc/outbox-cdc/sink"
)

const hintUpgradeNATS = "upgrade nats-server to 2.12 or newer"

// classifyNATS classifies the errors of package sink, and returns nil for any other error. Those
// errors name their operation, so the result omits whatever was wrapped around them.
func classifyNATS(err error) *Error {
	if errors.Is(err, sink.ErrResync) {
		return &Error{Class: Transient, Code: CodeStreamResync, Err: sink.ErrResync}
	}
	if requestErr, ok := errors.AsType[*sink.Error](err); ok {
		return classifyNATSRequest(requestErr)
	}
	if publishErr, ok := errors.AsType[*sink.PublishError](err); ok {
		return classifyPublish(publishErr)
	}
	if streamErr, ok := errors.AsType[*sink.StreamError](err); ok {
		return classifyStream(streamErr)
	}
	if configErr, ok := errors.AsType[*sink.ConfigError](err); ok {
		return classifyNATSConfig(configErr)
	}

	return nil
}

// natsFailures is keyed by [sink.Error.Kind].
var natsFailures = map[error]Error{
	sink.ErrHandshake: {
		Class: Transient,
		Code:  CodeNATSUnreachable,
		Hint:  `if the server has handshake_first, use a --nats-context with "tls_first": true`,
	},
	sink.ErrConnectionLimit: {
		Class: Transient,
		Code:  CodeNATSConnectionLimit,
		Hint:  "close other connections, or raise max_connections",
	},
	sink.ErrAuthorization: {
		Class: Operator,
		Code:  CodeNATSAuthorization,
		Hint:  "check the user and password in --nats-url, or --nats-creds",
	},
	sink.ErrServerCertificate: {
		Class: Operator,
		Code:  CodeNATSCertificate,
		Hint:  "set --nats-ca to the CA that signed the server's certificate",
	},
	sink.ErrClientCertificate: {
		Class: Operator,
		Code:  CodeNATSClientCertificate,
		Hint:  "set --nats-cert and --nats-key to a certificate that the server trusts",
	},
	sink.ErrPermission: {
		Class: Operator,
		Code:  CodeNATSPermission,
		Hint:  "allow this user to publish to $JS.API.> and to the stream's subjects, and to subscribe to _INBOX.>",
	},
}

func classifyNATSRequest(err *sink.Error) *Error {
	if failure, ok := natsFailures[err.Kind]; ok {
		failure.Err = err
		return &failure
	}

	if apiErr, ok := errors.AsType[*jetstream.APIError](err); ok {
		return classifyJetStream(CodeStreamError, apiErr.ErrorCode, err)
	}

	return &Error{Class: Transient, Code: CodeNATSUnreachable, Err: err}
}

func classifyPublish(err *sink.PublishError) *Error {
	failure := classifyJetStream(CodeStreamRejected, err.Code, err)
	failure.Hint = strings.ReplaceAll(failure.Hint, "STREAM", err.Stream)

	return failure
}

func classifyStream(err *sink.StreamError) *Error {
	code := CodeStreamUnusable

	var hint string

	switch err.Problem {
	case sink.StreamMissing:
		code = CodeStreamMissing
		hint = "outbox-cdc setup # in another JetStream domain? Name it with --nats-context"

	case sink.StreamUnsafeReplicas:
		code = CodeStreamVersion
		hint = hintUpgradeNATS

	case sink.StreamNoAck, sink.StreamSealed:
		hint = "use another stream with --stream"

	case sink.StreamMirror:
		hint = "use the stream that it mirrors with --stream"

	case sink.StreamWrongSubjects:
		hint = SubjectsHint(err.Stream, sink.SubjectsFor(err.Template))
	}

	return NewOperator(code, "", hint, err)
}

// natsSettings names the flag, or the key of a context, that sets each field.
var natsSettings = map[sink.Field]string{
	sink.FieldCredsFile:   "--nats-creds",
	sink.FieldCAFile:      "--nats-ca",
	sink.FieldCertFile:    "--nats-cert, --nats-key",
	sink.FieldNKeyFile:    "--nats-context: nkey",
	sink.FieldInboxPrefix: "--nats-context: inbox_prefix",
	sink.FieldDomain:      "--nats-context: jetstream_domain",
	sink.FieldStream:      "--stream",
	sink.FieldSubject:     "--subject",
	sink.FieldAckTimeout:  "--ack-timeout",
}

func classifyNATSConfig(err *sink.ConfigError) *Error {
	if err.Field == sink.FieldURL {
		return NewUsage("--nats-url is not a valid URL",
			"write nats://user:password@host:4222, with special characters of the password percent-encoded")
	}

	setting := cmp.Or(natsSettings[err.Field], string(err.Field))

	return &Error{Class: Usage, What: setting, Err: err.Err}
}

// SubjectsHint returns the command that adds subjects to a stream. It retains those of other
// publishers, except where the new ones cover them, because a stream's subjects must not overlap.
func SubjectsHint(stream sink.StreamStatus, wanted []string) string {
	isCovered := func(subject string) bool {
		return sink.StreamStatus{Subjects: wanted}.Coverage([]string{subject}) == sink.CoverageFull
	}

	retained := slices.DeleteFunc(slices.Clone(stream.Subjects), isCovered)
	subjects := strings.Join(append(retained, wanted...), ",")

	return fmt.Sprintf("nats stream edit %s --subjects '%s'", stream.Name, subjects)
}

// BatchHint returns how to enable the kinds of batches that a stream could allow but does not, or
// "" if there are none.
func BatchHint(stream sink.StreamStatus) string {
	if !stream.ServerVersion.SupportsAtomicBatches() {
		return hintUpgradeNATS
	}

	var flags string
	if !stream.AllowBatched && stream.ServerVersion.SupportsFastBatches() {
		flags += " --allow-fast"
	}

	// The server rejects allow_atomic in the async persist mode, which cannot be changed.
	if !stream.AllowAtomic && !stream.AsyncPersist {
		flags += " --allow-batch"
	}

	if flags == "" {
		return ""
	}

	return "nats stream edit " + stream.Name + flags
}
