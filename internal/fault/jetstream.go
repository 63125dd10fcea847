package fault

import (
	"fmt"

	"github.com/nats-io/nats.go/jetstream"
)

const (
	hintAnotherStream = "outbox-cdc setup --stream NAME"
	hintAccountLimits = "nats account info"
)

// classifyJetStream classifies an error that JetStream reported. An unknown error code requires an
// operator.
func classifyJetStream(code Code, errorCode jetstream.ErrorCode, err error) *Error {
	policy, ok := jetStreamPolicies[errorCode]
	if !ok {
		return NewOperator(code, "", "", err)
	}

	return &Error{
		Class: policy.class,
		Code:  code,
		What:  fmt.Sprintf("%v (%s)", err, policy.meaning),
		Hint:  policy.hint,
		Err:   err,
	}
}

// jetStreamPolicy describes how a JetStream error is handled and reported.
type jetStreamPolicy struct {
	class   Class
	meaning string
	hint    string
}

// jetStreamPolicies is keyed by the codes in nats-server's server/errors.json, few of which have a
// constant in nats.go. It omits those that package sink turns into poison or a resynchronization.
var jetStreamPolicies = map[jetstream.ErrorCode]jetStreamPolicy{
	10002: {
		class:   Transient,
		meaning: "the account's storage is exhausted",
		hint:    hintAccountLimits,
	},
	10005: {
		class:   Operator,
		meaning: "the cluster has too few servers for the replicas",
		hint:    "outbox-cdc setup --replicas 1",
	},
	10008: {
		class:   Transient,
		meaning: "JetStream is temporarily unavailable",
	},
	10023: {
		class:   Transient,
		meaning: "the server's storage is exhausted",
		hint:    "nats server report jetstream",
	},
	10027: {
		class:   Operator,
		meaning: "the account has reached its stream limit",
		hint:    hintAccountLimits,
	},
	jetstream.JSErrCodeJetStreamNotEnabledForAccount: {
		class:   Operator,
		meaning: "JetStream is not enabled for the account",
		hint:    hintAccountLimits + " # then enable JetStream for that account in the server configuration",
	},
	10047: {
		class:   Transient,
		meaning: "the server has too little storage for the stream",
		hint:    "outbox-cdc setup --max-bytes BYTES",
	},
	10052: {
		class:   Operator,
		meaning: "the server rejected the stream's configuration",
		hint:    "outbox-cdc setup --dry-run",
	},
	jetstream.JSErrCodeStreamNameInUse: {
		class:   Operator,
		meaning: "a stream of that name has another configuration",
		hint:    hintAnotherStream,
	},
	jetstream.JSErrCodeStreamNotFound: {
		class:   Operator,
		meaning: "the stream does not exist in this JetStream domain",
		hint:    "outbox-cdc setup",
	},
	10060: {
		class:   Operator,
		meaning: "the subject belongs to another stream",
		hint:    "outbox-cdc check",
	},
	10065: {
		class:   Operator,
		meaning: "another stream has these subjects",
		hint:    "nats stream ls --subject SUBJECT",
	},
	10074: {
		class:   Operator,
		meaning: "replicas need a cluster",
		hint:    "outbox-cdc setup --replicas 1",
	},
	jetstream.JSErrCodeJetStreamNotEnabled: {
		class:   Operator,
		meaning: "JetStream is disabled",
		hint:    "nats-server --jetstream # restart the server with JetStream enabled",
	},
	10077: {
		class:   Transient,
		meaning: "the stream is full",
		hint:    "nats stream edit STREAM --max-bytes BYTES",
	},
	10109: {
		class:   Operator,
		meaning: "the stream is sealed",
		hint:    hintAnotherStream,
	},
	10113: {
		class:   Operator,
		meaning: "the account requires a size limit on streams",
		hint:    "outbox-cdc setup --max-bytes BYTES",
	},
	10118: {
		class:   Transient,
		meaning: "the stream is offline",
	},
	10122: {
		class:   Operator,
		meaning: "the stream is larger than the account allows",
		hint:    "outbox-cdc setup --max-bytes BYTES",
	},
	10167: {
		class:   Transient,
		meaning: "the stream's queue is full",
	},
	10169: {
		class:   Operator,
		meaning: "the stream is a counter",
		hint:    hintAnotherStream,
	},
	10211: {
		class:   Transient,
		meaning: "too many batches are open",
	},
}
