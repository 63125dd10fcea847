package fault

const (
	hintAnotherStream = "outbox-cdc setup --stream NAME"
	hintAccountLimits = "nats account info"
)

// Policy describes how a JetStream error is handled and reported.
type Policy struct {
	Class Class

	// Resync means that the stream is not in the expected state, so the publisher should reread its
	// last message without delay.
	Resync bool

	// Title describes the error. It is empty if the server's message is sufficient.
	Title string

	// Hint is a command to run. It may be empty.
	Hint string
}

// JetStreamPolicy returns the policy for a JetStream error code (err_code). An unknown code
// requires an operator.
func JetStreamPolicy(errorCode int) Policy {
	if policy, ok := jetStreamPolicies[errorCode]; ok {
		return policy
	}

	return Policy{Class: Operator}
}

// jetStreamPolicies is keyed by the error codes in nats-server's server/errors.json.
var jetStreamPolicies = map[int]Policy{
	10002: {
		Class: Transient,
		Title: "the account's storage is exhausted",
		Hint:  hintAccountLimits,
	},
	10005: {
		Class: Operator,
		Title: "the cluster has too few servers for the replicas",
		Hint:  "outbox-cdc setup --replicas 1",
	},
	10008: {
		Class: Transient,
		Title: "JetStream is temporarily unavailable",
	},
	10023: {
		Class: Transient,
		Title: "the server's storage is exhausted",
		Hint:  "nats server report jetstream",
	},
	10027: {
		Class: Operator,
		Title: "the account has reached its stream limit",
		Hint:  hintAccountLimits,
	},
	10039: {
		Class: Operator,
		Title: "JetStream is not enabled for the account",
		Hint:  hintAccountLimits,
	},
	10047: {
		Class: Transient,
		Title: "the server has too little storage for the stream",
		Hint:  "outbox-cdc setup --max-bytes BYTES",
	},
	10052: {
		Class: Operator,
		Title: "the server rejected the stream's configuration",
		Hint:  "outbox-cdc setup --dry-run",
	},
	10054: {
		Class: Poison,
		Title: "the message is larger than the stream allows",
		Hint:  "nats stream edit STREAM --max-msg-size BYTES",
	},
	10058: {
		Class: Operator,
		Title: "a stream of that name has another configuration",
		Hint:  hintAnotherStream,
	},
	10059: {
		Class: Operator,
		Title: "the stream does not exist in this JetStream domain",
		Hint:  "outbox-cdc setup",
	},
	10060: {
		Class: Operator,
		Title: "the subject belongs to another stream",
		Hint:  "outbox-cdc check",
	},
	10065: {
		Class: Operator,
		Title: "another stream has these subjects",
		Hint:  "nats stream ls --subject SUBJECT",
	},
	10071: {
		Class:  Transient,
		Resync: true,
		Title:  "another publisher wrote to the stream",
	},
	10074: {
		Class: Operator,
		Title: "replicas need a cluster",
		Hint:  "outbox-cdc setup --replicas 1",
	},
	10077: {
		Class: Transient,
		Title: "the stream is full",
		Hint:  "nats stream edit STREAM --max-bytes BYTES",
	},
	10097: {
		Class: Poison,
		Title: "the headers are larger than 64 KiB",
	},
	10109: {
		Class: Operator,
		Title: "the stream is sealed",
		Hint:  hintAnotherStream,
	},
	10113: {
		Class: Operator,
		Title: "the account requires a size limit on streams",
		Hint:  "outbox-cdc setup --max-bytes BYTES",
	},
	10118: {
		Class: Transient,
		Title: "the stream is offline",
	},
	10122: {
		Class: Operator,
		Title: "the stream is larger than the account allows",
		Hint:  "outbox-cdc setup --max-bytes BYTES",
	},
	10158: {
		Class:  Transient,
		Resync: true,
		Title:  "the same message id is being stored",
	},
	10167: {
		Class: Transient,
		Title: "the stream's queue is full",
	},
	10169: {
		Class: Operator,
		Title: "the stream is a counter",
		Hint:  hintAnotherStream,
	},
	10205: {
		Class:  Transient,
		Resync: true,
		Title:  "the stream does not allow batches",
	},
	10208: {
		Class:  Transient,
		Resync: true,
		Title:  "the batch is not known",
	},
	10211: {
		Class: Transient,
		Title: "too many batches are open",
	},
}
