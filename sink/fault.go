package sink

import (
	"cmp"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/nats-io/nats.go/jetstream"

	"github.com/outbox-cdc/outbox-cdc/internal/fault"
)

const hintUpgradeNATS = "upgrade nats-server to 2.12 or newer"

// The errors of this package have As methods, through which outbox-cdc learns whether to retry and what
// to tell the operator. Each error names its operation, so the result omits what was wrapped around it.

// As classifies the error for the outbox-cdc program. It matches no exported type.
func (e *Error) As(target any) bool { return setFault(target, e, classifyNATSRequest) }

// As classifies the error for the outbox-cdc program. It matches no exported type.
func (e *publishError) As(target any) bool { return setFault(target, e, classifyPublish) }

// As classifies the error for the outbox-cdc program. It matches no exported type.
func (e *streamError) As(target any) bool { return setFault(target, e, classifyStream) }

// As classifies the error for the outbox-cdc program. It matches no exported type.
func (e *configError) As(target any) bool { return setFault(target, e, classifyNATSConfig) }

// setFault calls classify only if it is asked to, because classify may search the error's chain itself.
func setFault[E error](target any, err E, classify func(E) *fault.Error) bool {
	result, isFault := target.(**fault.Error)
	if isFault {
		*result = classify(err)
	}

	return isFault
}

// natsFailures is keyed by the kind of an [Error].
var natsFailures = map[error]fault.Error{
	errNoLeader: {
		Class: fault.Transient,
		Code:  fault.CodeNATSUnreachable,
		Hint:  fault.HintElection,
	},
	errHandshake: {
		Class: fault.Transient,
		Code:  fault.CodeNATSUnreachable,
		Hint:  `if the server has handshake_first, set "tls_first": true in a --nats-context, or Config.NATS.TLSFirst in package relay`,
	},
	errConnectionLimit: {
		Class: fault.Transient,
		Code:  fault.CodeNATSConnectionLimit,
		Hint:  "close other connections, or raise max_connections",
	},
	errAuthorization: {
		Class: fault.Operator,
		Code:  fault.CodeNATSAuthorization,
		Hint:  "check the user and password in --nats-url, or --nats-creds or --nats-nkey; without those, " + loginVariables,
	},
	errServerCertificate: {
		Class: fault.Operator,
		Code:  fault.CodeNATSCertificate,
		Hint:  "set --nats-ca to the CA that signed the server's certificate",
	},
	errClientCertificate: {
		Class: fault.Operator,
		Code:  fault.CodeNATSClientCertificate,
		Hint:  "set --nats-cert and --nats-key to a certificate that the server trusts",
	},
}

func classifyNATSRequest(err *Error) *fault.Error {
	if errors.Is(err.kind, errPermission) {
		return fault.NewOperator(fault.CodeNATSPermission, "", permissionHint(err), err)
	}

	if silence, ok := errors.AsType[*silenceError](err); ok {
		return &fault.Error{Class: fault.Transient, Code: fault.CodeStalled, Hint: silence.hint(), Err: err}
	}

	if failure, ok := natsFailures[err.kind]; ok {
		failure.Err = err
		return &failure
	}

	if apiErr, ok := errors.AsType[*jetstream.APIError](err); ok {
		return classifyJetStream(fault.CodeStreamError, apiErr.ErrorCode, err)
	}

	return &fault.Error{Class: fault.Transient, Code: fault.CodeNATSUnreachable, Err: err}
}

func classifyPublish(err *publishError) *fault.Error {
	failure := classifyJetStream(fault.CodeStreamRejected, err.Code, err)
	if err.Code == errorCodeStreamFull {
		// The server has one error code for all limits.
		limit := "--max-bytes BYTES"
		if strings.Contains(err.Description, "maximum messages") {
			limit = "--max-msgs COUNT"
		}

		failure.Hint = "nats stream edit " + err.Stream + " " + limit
	}

	return failure
}

func classifyStream(err *streamError) *fault.Error {
	code := fault.CodeStreamUnusable

	var hint string

	switch err.Problem {
	case streamMissing:
		code = fault.CodeStreamMissing

	case streamUnsafeReplicas:
		code = fault.CodeStreamVersion
		hint = hintUpgradeNATS

	case streamNoAck:
		hint = "nats stream edit " + err.Stream.Name + " --ack"

	case streamSealed, streamCounter:
		hint = hintAnotherStream

	case streamMirror:
		hint = "set up the outbox with the stream that it mirrors"

	case streamWrongSubjects:
		subjects := SubjectsFor(err.Template)
		hint = err.Stream.AddSubjectsCommand(subjects)

		// A stream with this subject would capture the requests to JetStream too.
		if slices.Contains(subjects, ">") {
			hint = "add the subjects of the events to stream " + err.Stream.Name + ", or change --subject"
		}
	}

	return fault.NewOperator(code, "", hint, err)
}

// natsSettings names the flag, or the key of a context, that sets each field.
//
//nolint:gosec // These are names, not credentials.
var natsSettings = map[configField]string{
	fieldLogin:       "NATS login",
	fieldCredsFile:   "--nats-creds",
	fieldCAFile:      "--nats-ca",
	fieldCertFile:    "--nats-cert, --nats-key",
	fieldNKeyFile:    "--nats-nkey",
	fieldInboxPrefix: "--nats-context: inbox_prefix",
	fieldDomain:      "--nats-context: jetstream_domain",
	fieldStream:      "--stream",
	fieldSubject:     "--subject",
	fieldAckTimeout:  "--ack-timeout",
}

const loginVariables = "NATS_USER and NATS_PASSWORD, NATS_TOKEN, NATS_CREDS or NATS_NKEY"

//nolint:gosec // These are hints, not credentials.
var natsSettingHints = map[configField]string{
	fieldLogin:     "give one login: in --nats-url, --nats-creds, --nats-nkey or --nats-context, or else in " + loginVariables,
	fieldCredsFile: "set --nats-creds or NATS_CREDS to the path of a credentials file; for a file with only a seed, use --nats-nkey",
	fieldNKeyFile:  "set --nats-nkey or NATS_NKEY to the path of a file with a user's seed, which begins with SU",
}

func classifyNATSConfig(err *configError) *fault.Error {
	if err.Field == fieldURL {
		return fault.NewUsage("--nats-url is not a valid URL: "+err.Err.Error(),
			"write nats://user:password@host:4222, with special characters of the password percent-encoded")
	}

	setting := cmp.Or(natsSettings[err.Field], string(err.Field))

	return &fault.Error{Class: fault.Usage, What: setting, Hint: natsSettingHints[err.Field], Err: err.Err}
}

// AddSubjectsCommand returns the command of the nats CLI that adds subjects. It retains those of other
// publishers, except where the new ones cover them, because a stream's subjects must not overlap.
func (s StreamStatus) AddSubjectsCommand(wanted []string) string {
	isCovered := StreamStatus{Subjects: wanted}.covers

	retained := slices.DeleteFunc(slices.Clone(s.Subjects), isCovered)
	subjects := strings.Join(append(retained, wanted...), ",")

	return fmt.Sprintf("nats stream edit %s --subjects '%s'", s.Name, subjects)
}

// BatchHint returns how to enable the kinds of batches that a stream could allow but does not, or
// "" if there are none.
func (s StreamStatus) BatchHint() string {
	if !s.ServerVersion.SupportsAtomicBatches() {
		return hintUpgradeNATS
	}

	var flags string
	if !s.AllowBatched && s.ServerVersion.SupportsFastBatches() {
		flags += " --allow-fast"
	}

	// The server rejects allow_atomic in the async persist mode, which cannot be changed.
	if !s.AllowAtomic && !s.AsyncPersist {
		flags += " --allow-batch"
	}

	if flags == "" {
		return ""
	}

	return "nats stream edit " + s.Name + flags
}
