package sink

import (
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/nats-io/nats.go/jetstream"

	"github.com/outbox-cdc/outbox-cdc/internal/fault"
)

// ErrResync means that the outcome of a publish is unknown, or that the stream does not end where
// expected. The caller has to read the stream's newest messages before it continues.
var ErrResync error = &fault.Error{
	Class: fault.Transient,
	Code:  fault.CodeStreamResync,
	What:  "NATS: the stream has other messages than expected",
}

// The kinds of an [Error], which determine how it is classified.
var (
	// errUnreachable means that the server or JetStream did not respond.
	errUnreachable = errors.New("NATS is unreachable")

	// errNoLeader is the case of errUnreachable in which the connection works, but the cluster or the
	// stream appears to have no leader.
	errNoLeader = fmt.Errorf("%w: JetStream has no leader", errUnreachable)

	// errSilentStream means that a stream did not respond although its leader is reachable. The cause
	// is a *silenceError.
	errSilentStream = errors.New("the stream does not respond")

	// errHandshake means that the server accepted the connection but then closed it or stayed
	// silent, as it does when it requires [ClientConfig.TLSFirst].
	errHandshake = errors.New("the server did not complete the handshake")

	// errConnectionLimit means that the server or the account has too many connections.
	errConnectionLimit = errors.New("too many connections")

	// errAuthorization means that the credentials are wrong or have expired.
	errAuthorization = errors.New("the server rejected the credentials")

	// errServerCertificate means that the server's certificate could not be verified.
	errServerCertificate = errors.New("the server's certificate is not trusted")

	// errClientCertificate means that the server aborted the TLS handshake.
	errClientCertificate = errors.New("the server rejected the client certificate")

	// errPermission means that the user may not publish or subscribe to a subject.
	errPermission = errors.New("permission denied")

	// errAPI means that the JetStream API responded with an error. The cause is a
	// *[jetstream.APIError].
	errAPI = errors.New("JetStream rejected the request")
)

// Error is a failed connection attempt or request.
type Error struct {
	// op is the operation that failed, such as "connect".
	op string

	// kind is errUnreachable or one of the errors declared with it.
	kind error

	cause error
}

// Error returns the operation and the cause.
func (e *Error) Error() string {
	return fmt.Sprintf("NATS: %s: %v", e.op, e.cause)
}

// Unwrap returns the kind and the cause.
func (e *Error) Unwrap() []error {
	return []error{e.kind, e.cause}
}

var errConnectionLost = errors.New("the connection is lost")

func unreachable(op string, cause error) error {
	return &Error{op: op, kind: errUnreachable, cause: cause}
}

// publishError means that a stream rejected a message for a reason that applies to other messages
// too, for example because it is full.
type publishError struct {
	Stream string

	// Code and Description are those of the server's response.
	Code        jetstream.ErrorCode
	Description string
}

// Error returns the stream's name and the server's response.
func (e *publishError) Error() string {
	return fmt.Sprintf("NATS: stream %q rejected a message with error %d: %s", e.Stream, e.Code, e.Description)
}

// streamProblem is a reason why events cannot be published to a stream.
type streamProblem uint8

// The problems that a [streamError] reports.
const (
	streamMissing        streamProblem = iota + 1 // The stream does not exist.
	streamNoAck                                   // It does not acknowledge messages.
	streamSealed                                  // It is sealed.
	streamMirror                                  // It mirrors another stream.
	streamCounter                                 // It accepts only increments.
	streamWrongSubjects                           // It has none of the template's subjects.
	streamUnsafeReplicas                          // See [ServerVersion.SupportsReplicas].
)

// streamError means that a stream is missing or that its configuration is unsuitable.
type streamError struct {
	Problem streamProblem

	// Stream contains at least the name and the settings that cause the problem.
	Stream StreamStatus

	// Template is the subject template, if the stream was checked against one.
	Template string
}

// Error returns the stream's name and its problem.
func (e *streamError) Error() string {
	return fmt.Sprintf("stream %q %s", e.Stream.Name, e.describeProblem())
}

// NeedsNewStream reports whether err is a result of [StreamStatus.Validate] that no edit of the stream can fix.
func NeedsNewStream(err error) bool {
	cause, ok := errors.AsType[*streamError](err)

	return ok && slices.Contains([]streamProblem{streamSealed, streamMirror, streamCounter}, cause.Problem)
}

func (e *streamError) describeProblem() string {
	switch e.Problem {
	case streamMissing:
		return "does not exist in this NATS account and JetStream domain"
	case streamNoAck:
		return "does not acknowledge messages (no_ack)"
	case streamSealed:
		return "is sealed"
	case streamMirror:
		return "is a mirror"
	case streamCounter:
		return "is a counter"
	case streamWrongSubjects:
		return fmt.Sprintf("does not cover the subjects of %s (it has: %s)", e.Template, strings.Join(e.Stream.Subjects, ", "))
	case streamUnsafeReplicas:
		return fmt.Sprintf("with %d replicas can lose events on nats-server %s", e.Stream.Replicas, e.Stream.ServerVersion)
	default:
		return "is unusable"
	}
}

// configField names a field of [ClientConfig] or [PublisherConfig].
type configField string

// The fields that can be invalid. fieldCertFile includes KeyFile, and fieldLogin all credentials.
const (
	fieldURL         configField = "URL"
	fieldLogin       configField = "login"
	fieldCredsFile   configField = "CredsFile"
	fieldNKeyFile    configField = "NKeyFile"
	fieldCAFile      configField = "CAFile"
	fieldCertFile    configField = "CertFile"
	fieldInboxPrefix configField = "InboxPrefix"
	fieldDomain      configField = "Domain"
	fieldStream      configField = "Stream"
	fieldSubject     configField = "Subject"
	fieldAckTimeout  configField = "AckTimeout"
)

// configError reports an invalid configuration. It is detected before any connection attempt.
type configError struct {
	Field configField
	Err   error
}

// Error returns the field and the cause.
func (e *configError) Error() string {
	return fmt.Sprintf("NATS configuration: %s: %v", e.Field, e.Err)
}

// Unwrap returns the cause.
func (e *configError) Unwrap() error {
	return e.Err
}

func invalidField(field configField, format string, args ...any) error {
	return &configError{Field: field, Err: fmt.Errorf(format, args...)}
}
