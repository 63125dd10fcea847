package fault

// Code identifies a kind of error or finding. Codes appear in JSON output and in logs. One that concerns a
// [Component] begins with its name.
//
// Only the codes in this file are stable, and docs/reference/codes.md says what each of them means. A new code belongs in
// code_unstable.go until the documentation, an alert or the dashboard needs to name it.
type Code string

// Stable codes that concern delivery as a whole.
const (
	CodePostgresUnreachable Code = "postgres-unreachable"
	CodeNATSUnreachable     Code = "nats-unreachable"
	CodeStalled             Code = "stalled"
	CodeDeadLetters         Code = "dead-letters"
	CodeMissing             Code = "missing"
	CodeIncident            Code = "incident"
	CodeReceiptsFailing     Code = "receipts-failing"
	CodeAuditFailing        Code = "audit-failing"
	CodeOlderCopy           Code = "older-copy"
	CodePositionConflict    Code = "position-conflict"
	CodeTwoPrimaries        Code = "two-primaries"
)

// Stable codes that concern the PostgreSQL server.
const (
	CodePooler              Code = "pooler"
	CodeServerWALLevel      Code = "server-wal-level"
	CodeServerRole          Code = "server-role"
	CodeServerSlots         Code = "server-slots"
	CodeServerSenders       Code = "server-senders"
	CodeServerWALLimit      Code = "server-wal-limit"
	CodeServerIdleTimeout   Code = "server-idle-timeout"
	CodeServerTempFileLimit Code = "server-temp-file-limit"
)

// Stable codes that concern the state schema.
const (
	CodeSchemaOwner       Code = "schema-owner"
	CodeSchemaDamaged     Code = "schema-damaged"
	CodeSchemaExposed     Code = "schema-exposed"
	CodeReceiptPrivileges Code = "receipt-privileges"
)

// Stable codes that concern the outbox table and the publication.
const (
	CodeTableMissing          Code = "table-missing"
	CodeTablePrivileges       Code = "table-privileges"
	CodeTableExposed          Code = "table-exposed"
	CodeTableUniqueID         Code = "table-unique-id"
	CodeTableSequenceID       Code = "table-sequence-id"
	CodeTableNoAggregateID    Code = "table-no-aggregate-id"
	CodeTableNoTime           Code = "table-no-time"
	CodeTableFutureTime       Code = "table-future-time"
	CodeTableAuditIndex       Code = "table-audit-index"
	CodeTableUnpruned         Code = "table-unpruned"
	CodeTableForeignKey       Code = "table-foreign-key"
	CodeTableShared           Code = "table-shared"
	CodeTableArchive          Code = "table-archive"
	CodeRetentionFailing      Code = "retention-failing"
	CodeTableRowsDeleted      Code = "table-rows-deleted"
	CodeTablePendingIndex     Code = "table-pending-index"
	CodeAppendFunction        Code = "append-function"
	CodeTablePartitionKey     Code = "table-partition-key"
	CodeTableDefaultPartition Code = "table-default-partition"
	CodePublicationRoot       Code = "publication-root"
)

// Stable codes that concern the replication slot.
const (
	CodeSlotMissing     Code = "slot-missing"
	CodeSlotLost        Code = "slot-lost"
	CodeSlotUnreserved  Code = "slot-unreserved"
	CodeSlotHeadroom    Code = "slot-headroom"
	CodeSlotTooOld      Code = "slot-too-old"
	CodeSlotUndecodable Code = "slot-undecodable"
	CodeSlotUnchecked   Code = "slot-unchecked"
)

// Stable codes that concern synchronous replication.
const (
	CodeWaitingForStandby       Code = "waiting-for-standby"
	CodeStandbyMissing          Code = "synchronous-standby-missing"
	CodeStandbyPrivileges       Code = "synchronous-privileges"
	CodeStandbyMatchesForwarder Code = "synchronous-matches-forwarder"
)

// Stable codes that concern a failover.
const (
	CodeFailoverOneForwarder Code = "failover-one-forwarder"
	CodeFailoverUnknown      Code = "failover-unknown"
	CodeFailoverLosesSlot    Code = "failover-loses-slot"
	CodeFailoverStaleSlot    Code = "failover-stale-slot"
	CodeFailoverPatroni      Code = "failover-patroni"
	CodeFailoverAhead        Code = "failover-ahead"
	CodeFailoverBlocked      Code = "failover-blocked"
)

// Stable codes that concern the stream.
const (
	CodeStreamDeletedMessages Code = "stream-deleted-messages"
	CodeStreamMissing         Code = "stream-missing"
	CodeStreamRecreated       Code = "stream-recreated"
	CodeStreamRolledBack      Code = "stream-rolled-back"
	CodeStreamShared          Code = "stream-shared"
	CodeStreamUnlimited       Code = "stream-unlimited"
	CodeStreamLimit           Code = "stream-limit"
	CodeStreamQuota           Code = "stream-quota"
	CodeStreamPerSubject      Code = "stream-per-subject"
	CodeStreamDropped         Code = "stream-dropped"
	CodeStreamNoInterest      Code = "stream-no-interest"
	CodeStreamReplicas        Code = "stream-replicas"
	CodeStreamAsync           Code = "stream-async"
	CodeStreamPowerFailure    Code = "stream-power-failure"
	CodeStreamBatches         Code = "stream-batches"
	CodeStreamRepublish       Code = "stream-republish"
)

// NeedsNewSlot reports whether errors with this code are known to be resolved by replacing the slot, which a
// forwarder therefore does automatically.
func (c Code) NeedsNewSlot() bool {
	switch c {
	case CodeSlotMissing, CodeSlotLost, CodeSlotUnreadable, CodeSlotTooOld, CodeSlotTwoPhase:
		return true
	default:
		return false
	}
}
