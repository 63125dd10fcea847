package sink

import (
	"fmt"

	"github.com/outbox-cdc/outbox-cdc/internal/fault"
)

// ServerVersion is a release or release series of nats-server, such as "2.12.3" or "2.12". A
// version that cannot be parsed is assumed to support everything.
type ServerVersion string

// legacyVersion stands for the servers that report neither an API level nor a stream's version.
const legacyVersion ServerVersion = "2.10 or older"

const upgradeHint = "upgrade nats-server to 2.12 or newer"

// SupportsAtomicBatches reports whether streams have the setting allow_atomic.
func (v ServerVersion) SupportsAtomicBatches() bool { return v.atLeast(2, 12) }

// SupportsFastBatches reports whether streams have the setting allow_batched.
func (v ServerVersion) SupportsFastBatches() bool { return v.atLeast(2, 14) }

// SupportsReplicas reports whether it is safe to publish to a replicated stream. Older servers can
// acknowledge a message as a duplicate although they never stored it.
func (v ServerVersion) SupportsReplicas() bool { return v.atLeast(2, 12) }

// CheckReplicas returns an error if a stream with that many replicas is unsupported.
func (v ServerVersion) CheckReplicas(stream string, replicas int) error {
	if replicas <= 1 || v.SupportsReplicas() {
		return nil
	}

	what := fmt.Sprintf("stream %q with %d replicas can lose events on nats-server %s", stream, replicas, v)
	return fault.NewOperator("stream-version", what, upgradeHint, nil)
}

func (v ServerVersion) atLeast(wantMajor, wantMinor int) bool {
	var major, minor int
	if _, err := fmt.Sscanf(string(v), "%d.%d", &major, &minor); err != nil {
		return true
	}

	if major != wantMajor {
		return major > wantMajor
	}
	return minor >= wantMinor
}

// BatchHint returns how to enable the kinds of batches that the stream could allow but does not,
// or "" if there are none.
func (s StreamStatus) BatchHint() string {
	if !s.ServerVersion.SupportsAtomicBatches() {
		return upgradeHint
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
