package sink

import (
	"fmt"

	"github.com/nats-io/nats.go/jetstream"

	"github.com/outbox-cdc/outbox-cdc/internal/fault"
)

const (
	hintAnotherStream = "set up the outbox with another --stream"
	hintAccountLimits = "nats account info"
)

const errorCodeStreamFull jetstream.ErrorCode = 10077

// classifyJetStream classifies an error that JetStream reported. An unknown error code requires an
// operator.
func classifyJetStream(code fault.Code, errorCode jetstream.ErrorCode, err error) *fault.Error {
	policy, ok := jetStreamPolicies[errorCode]
	if !ok {
		return fault.NewOperator(code, "", "", err)
	}

	return &fault.Error{
		Class: policy.class,
		Code:  code,
		What:  fmt.Sprintf("%v (%s)", err, policy.meaning),
		Hint:  policy.hint,
		Err:   err,
	}
}

// jetStreamPolicy describes how a JetStream error is handled and reported.
type jetStreamPolicy struct {
	class   fault.Class
	meaning string
	hint    string
}

// jetStreamPolicies is keyed by the codes in nats-server's server/errors.json, few of which have a
// constant in nats.go. It omits those that a publish turns into poison or a resynchronization.
var jetStreamPolicies = map[jetstream.ErrorCode]jetStreamPolicy{
	10002: {
		class:   fault.Transient,
		meaning: "the account's storage is exhausted",
		hint:    hintAccountLimits,
	},
	errorCodeNoPeers: {
		class:   fault.Operator,
		meaning: "the cluster has too few servers for the replicas",
		hint:    "repeat the setup with --replicas 1",
	},
	errorCodeClusterUnavailable: {
		class:   fault.Transient,
		meaning: "JetStream is temporarily unavailable",
	},
	10023: {
		class:   fault.Transient,
		meaning: "the server's storage is exhausted",
		hint:    "nats stream report # then limit the size of a stream, or raise the server's max_file_store",
	},
	10027: {
		class:   fault.Operator,
		meaning: "the account has reached its stream limit",
		hint:    hintAccountLimits,
	},
	jetstream.JSErrCodeJetStreamNotEnabledForAccount: {
		class:   fault.Operator,
		meaning: "JetStream is not enabled for the account",
		hint:    hintAccountLimits + " # then enable JetStream for that account in the server configuration",
	},
	10047: {
		class:   fault.Transient,
		meaning: "the server has too little storage for the stream",
		hint:    "repeat the setup with --max-bytes BYTES",
	},
	10052: {
		class:   fault.Operator,
		meaning: "the server rejected the stream's configuration",
		hint:    "repeat the setup with --dry-run",
	},
	jetstream.JSErrCodeStreamNameInUse: {
		class:   fault.Operator,
		meaning: "a stream of that name has another configuration",
		hint:    hintAnotherStream,
	},
	jetstream.JSErrCodeStreamNotFound: {
		class:   fault.Operator,
		meaning: "the stream does not exist in this JetStream domain",
	},
	10060: {
		class:   fault.Operator,
		meaning: "the subject belongs to another stream",
	},
	10065: {
		class:   fault.Operator,
		meaning: "another stream has these subjects",
		hint:    "nats stream ls --subject SUBJECT",
	},
	10074: {
		class:   fault.Operator,
		meaning: "replicas need a cluster",
		hint:    "repeat the setup with --replicas 1",
	},
	jetstream.JSErrCodeJetStreamNotEnabled: {
		class:   fault.Operator,
		meaning: "JetStream is disabled",
		hint:    "nats-server --jetstream # restart the server with JetStream enabled",
	},
	errorCodeStreamFull: {
		class:   fault.Transient,
		meaning: "the stream is full",
	},
	10109: {
		class:   fault.Operator,
		meaning: "the stream is sealed",
	},
	10113: {
		class:   fault.Operator,
		meaning: "the account requires a size limit on streams",
		hint:    "repeat the setup with --max-bytes BYTES",
	},
	errorCodeStreamOffline: {
		class:   fault.Transient,
		meaning: "the stream is offline",
	},
	10122: {
		class:   fault.Operator,
		meaning: "the stream is larger than the account allows",
		hint:    "repeat the setup with --max-bytes BYTES",
	},
	10167: {
		class:   fault.Transient,
		meaning: "the stream's queue is full",
	},
	10169: {
		class:   fault.Operator,
		meaning: "the stream is a counter",
	},
	10211: {
		class:   fault.Transient,
		meaning: "too many batches are open",
	},
}
