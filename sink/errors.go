package sink

import (
	"errors"
	"fmt"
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

// The kinds of an [Error], for use with [errors.Is].
var (
	// ErrUnreachable means that the server or JetStream did not respond.
	ErrUnreachable = errors.New("NATS is unreachable")

	// ErrHandshake means that the server accepted the connection but then closed it or stayed
	// silent, as it does when it requires [ClientConfig.TLSFirst].
	ErrHandshake = errors.New("the server did not complete the handshake")

	// ErrConnectionLimit means that the server or the account has too many connections.
	ErrConnectionLimit = errors.New("too many connections")

	// ErrAuthorization means that the credentials are wrong or have expired.
	ErrAuthorization = errors.New("the server rejected the credentials")

	// ErrServerCertificate means that the server's certificate could not be verified.
	ErrServerCertificate = errors.New("the server's certificate is not trusted")

	// ErrClientCertificate means that the server aborted the TLS handshake.
	ErrClientCertificate = errors.New("the server rejected the client certificate")

	// ErrPermission means that the user may not publish or subscribe to a subject.
	ErrPermission = errors.New("permission denied")

	// ErrAPI means that the JetStream API responded with an error. The cause is a
	// *[jetstream.APIError].
	ErrAPI = errors.New("JetStream rejected the request")
)

// Error is a failed connection attempt or request.
type Error struct {
	// Op is the operation that failed, such as "connect".
	Op string

	// Kind is [ErrUnreachable] or one of the errors declared with it.
	Kind error

	// Err is the cause.
	Err error
}

// Error returns the operation and the cause.
func (e *Error) Error() string {
	return fmt.Sprintf("NATS: %s: %v", e.Op, e.Err)
}

// Unwrap returns the kind and the cause.
func (e *Error) Unwrap() []error {
	return []error{e.Kind, e.Err}
}

var errConnectionLost = errors.New("the connection is lost")

func unreachable(op string, cause error) error {
	return &Error{Op: op, Kind: ErrUnreachable, Err: cause}
}

// PublishError means that a stream rejected a message for a reason that applies to other messages
// too, for example because it is full.
type PublishError struct {
	Stream string

	// Code and Description are those of the server's response.
	Code        jetstream.ErrorCode
	Description string
}

// Error returns the stream's name and the server's response.
func (e *PublishError) Error() string {
	return fmt.Sprintf("NATS: stream %q rejected a message with error %d: %s", e.Stream, e.Code, e.Description)
}

// StreamProblem is a reason why events cannot be published to a stream.
type StreamProblem uint8

// The problems that a [StreamError] reports.
const (
	StreamMissing        StreamProblem = iota + 1 // The stream does not exist.
	StreamNoAck                                   // It does not acknowledge messages.
	StreamSealed                                  // It is sealed.
	StreamMirror                                  // It mirrors another stream.
	StreamWrongSubjects                           // It has none of the template's subjects.
	StreamUnsafeReplicas                          // See [ServerVersion.SupportsReplicas].
)

// StreamError means that a stream is missing or that its configuration is unsuitable.
type StreamError struct {
	Problem StreamProblem

	// Stream contains at least the name and the settings that cause the problem.
	Stream StreamStatus

	// Template is the subject template, if the stream was checked against one.
	Template string
}

// Error returns the stream's name and its problem.
func (e *StreamError) Error() string {
	return fmt.Sprintf("stream %q %s", e.Stream.Name, e.describeProblem())
}

func (e *StreamError) describeProblem() string {
	switch e.Problem {
	case StreamMissing:
		return "does not exist"
	case StreamNoAck:
		return "does not acknowledge messages (no_ack)"
	case StreamSealed:
		return "is sealed"
	case StreamMirror:
		return "is a mirror"
	case StreamWrongSubjects:
		return fmt.Sprintf("does not cover the subjects of %s (it has: %s)", e.Template, strings.Join(e.Stream.Subjects, ", "))
	case StreamUnsafeReplicas:
		return fmt.Sprintf("with %d replicas can lose events on nats-server %s", e.Stream.Replicas, e.Stream.ServerVersion)
	default:
		return "is unusable"
	}
}

// Field names a field of [ClientConfig] or [PublisherConfig].
type Field string

// The fields that can be invalid. FieldCertFile includes KeyFile.
const (
	FieldURL         Field = "URL"
	FieldCredsFile   Field = "CredsFile"
	FieldNKeyFile    Field = "NKeyFile"
	FieldCAFile      Field = "CAFile"
	FieldCertFile    Field = "CertFile"
	FieldInboxPrefix Field = "InboxPrefix"
	FieldDomain      Field = "Domain"
	FieldStream      Field = "Stream"
	FieldSubject     Field = "Subject"
	FieldAckTimeout  Field = "AckTimeout"
)

// ConfigError reports an invalid configuration. It is detected before any connection attempt.
type ConfigError struct {
	Field Field
	Err   error
}

// Error returns the field and the cause.
func (e *ConfigError) Error() string {
	return fmt.Sprintf("NATS configuration: %s: %v", e.Field, e.Err)
}

// Unwrap returns the cause.
func (e *ConfigError) Unwrap() error {
	return e.Err
}

func invalidField(field Field, format string, args ...any) error {
	return &ConfigError{Field: field, Err: fmt.Errorf(format, args...)}
}
