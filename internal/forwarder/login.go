package forwarder

import (
	"errors"
	"fmt"
	"time"

	"github.com/outbox-cdc/outbox-cdc/internal/fault"
)

// loginWatch measures for how long a server has rejected consecutive logins. The zero value is ready to
// use. It is not safe for concurrent use.
type loginWatch struct {
	// rejectedSince is zero unless the last attempt was rejected.
	rejectedSince time.Time
}

// rejectedLoginTimeout is how long a forwarder retries a login, which leaves time to replace a
// password file or certificate.
const rejectedLoginTimeout = time.Minute

// errStaleCredentials ends [Forwarder.Run], so that a supervisor restarts the process with the current
// environment and configuration file.
var errStaleCredentials = errors.New("the login has been rejected for a minute")

// observe records the result of an attempt. After rejectedLoginTimeout it returns a transient error
// that wraps errStaleCredentials.
func (w *loginWatch) observe(err error) error {
	if !isRejectedLogin(err) {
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
		Hint:  "restart with valid credentials",
		Err:   fmt.Errorf("%w: %w", errStaleCredentials, cause),
	}
}

func (w *loginWatch) reset() {
	w.rejectedSince = time.Time{}
}

func isRejectedLogin(err error) bool {
	if err == nil {
		return false
	}

	code := fault.Classify(err).Code

	return code == fault.CodePostgresLogin || code == fault.CodeNATSAuthorization
}
