package forwarder

import (
	"errors"
	"fmt"
	"time"

	"github.com/outbox-cdc/outbox-cdc/internal/fault"
)

// rejectedLoginTimeout is how long a forwarder retries with credentials that it cannot reload.
const rejectedLoginTimeout = time.Minute

// errStaleCredentials ends [Forwarder.Run], so that a supervisor restarts the process.
var errStaleCredentials = errors.New("the credentials cannot be reloaded")

// loginWatch measures for how long consecutive attempts have failed in a way that only a restart
// with new credentials can fix. It is not safe for concurrent use.
type loginWatch struct {
	cfg *Config

	// rejectedSince is zero unless the last attempt was rejected.
	rejectedSince time.Time
}

// observe records the result of an attempt. After rejectedLoginTimeout it returns a transient error
// that wraps errStaleCredentials.
func (w *loginWatch) observe(err error) error {
	if !w.needsRestart(err) {
		w.reset()
		return nil
	}

	if w.rejectedSince.IsZero() {
		w.rejectedSince = time.Now()
	}
	if time.Since(w.rejectedSince) < rejectedLoginTimeout {
		return nil
	}

	cause := fault.Classify(err)

	return &fault.Error{
		Class: fault.Transient,
		Code:  cause.Code,
		What:  "the login has been rejected for a minute",
		Hint:  "restart with new credentials, or keep them in a file such as --config, which is read for each connection",
		Err:   fmt.Errorf("%w: %w", errStaleCredentials, cause),
	}
}

func (w *loginWatch) reset() {
	w.rejectedSince = time.Time{}
}

func (w *loginWatch) needsRestart(err error) bool {
	if err == nil {
		return false
	}

	switch fault.Classify(err).Code {
	case fault.CodePostgresLogin:
		return !w.cfg.Postgres.ReloadsCredentials()
	case fault.CodeNATSAuthorization:
		return !w.cfg.NATS.ReloadsCredentials()
	default:
		return false
	}
}
