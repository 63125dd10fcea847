package fault

// Code identifies a kind of error or finding. Codes appear in JSON output and in logs. Only those that the
// documentation lists are stable; the others are labels, and may change.
//
// A code that concerns a [Component] begins with its name.
type Code string

// Codes that concern the definition of an outbox.
const (
	CodeDefinitionInvalid Code = "definition-invalid"
	CodeNotSetUp          Code = "not-set-up"
	CodeOutboxRemoved     Code = "outbox-removed"
	CodeOutboxUnknown     Code = "outbox-unknown"
)

// Codes that concern the configuration of the PostgreSQL server.
const (
	CodeServerClock              Code = "server-clock"
	CodeServerIdleTimeout        Code = "server-idle-timeout"
	CodeServerPrivileges         Code = "server-privileges"
	CodeServerRole               Code = "server-role"
	CodeServerSenders            Code = "server-senders"
	CodeServerSlots              Code = "server-slots"
	CodeServerSynchronousStandby Code = "server-synchronous-standby"
	CodeServerTempFileLimit      Code = "server-temp-file-limit"
	CodeServerTemporary          Code = "server-temporary"
	CodeServerWALLevel           Code = "server-wal-level"
	CodeServerWALLimit           Code = "server-wal-limit"
)

// Codes that concern the objects that the migrations create.
const (
	CodeSchemaConflict   Code = "schema-conflict"
	CodeSchemaDamaged    Code = "schema-damaged"
	CodeSchemaExposed    Code = "schema-exposed"
	CodeSchemaNewer      Code = "schema-newer"
	CodeSchemaOutdated   Code = "schema-outdated"
	CodeSchemaOwner      Code = "schema-owner"
	CodeSchemaPrivileges Code = "schema-privileges"
	CodeSchemaUserTable  Code = "schema-user-table"
)

// Codes that concern the outbox table.
const (
	CodeTableOK           Code = "table-ok"
	CodeTableAuditIndex   Code = "table-audit-index"
	CodeTableColumn       Code = "table-column"
	CodeTableColumnType   Code = "table-column-type"
	CodeTableExposed      Code = "table-exposed"
	CodeTableFutureTime   Code = "table-future-time"
	CodeTableIdentity     Code = "table-identity"
	CodeTableInherited    Code = "table-inherited"
	CodeTableKind         Code = "table-kind"
	CodeTableMissing      Code = "table-missing"
	CodeTableNewestRow    Code = "table-newest-row"
	CodeTableNoTime       Code = "table-no-time"
	CodeTableNoOrder      Code = "table-no-order"
	CodeTablePartitionKey Code = "table-partition-key"
	CodeTablePrivileges   Code = "table-privileges"
	CodeTableReplaced     Code = "table-replaced"
	CodeTableRowSecurity  Code = "table-row-security"
	CodeTableRowsDeleted  Code = "table-rows-deleted"
	CodeTableSequenceID   Code = "table-sequence-id"
	CodeTableShadowed     Code = "table-shadowed"
	CodeTableTopic        Code = "table-topic"
	CodeTableUniqueID     Code = "table-unique-id"
	CodeTableUnlogged     Code = "table-unlogged"
	CodeTableUnpruned     Code = "table-unpruned"
	CodeTableWriters      Code = "table-writers"
)

// CodeTableDefaultPartition means that rows have fallen outside the ranges of the outbox table's partitions.
const CodeTableDefaultPartition Code = "table-default-partition"

// Codes that concern the publication.
const (
	CodePublicationOK        Code = "publication-ok"
	CodePublicationColumns   Code = "publication-columns"
	CodePublicationMissing   Code = "publication-missing"
	CodePublicationPublish   Code = "publication-publish"
	CodePublicationRoot      Code = "publication-root"
	CodePublicationRowFilter Code = "publication-row-filter"
	CodePublicationShared    Code = "publication-shared"
	CodePublicationTable     Code = "publication-table"
)

// Codes that concern the replication slot.
const (
	CodeSlotOK          Code = "slot-ok"
	CodeSlotFailover    Code = "slot-failover"
	CodeSlotForeign     Code = "slot-foreign"
	CodeSlotHeadroom    Code = "slot-headroom"
	CodeSlotLost        Code = "slot-lost"
	CodeSlotMissing     Code = "slot-missing"
	CodeSlotTooOld      Code = "slot-too-old"
	CodeSlotTwoPhase    Code = "slot-two-phase"
	CodeSlotUnchecked   Code = "slot-unchecked"
	CodeSlotUndecodable Code = "slot-undecodable"
	CodeSlotUnreadable  Code = "slot-unreadable"
	CodeSlotUnreserved  Code = "slot-unreserved"
)

// Codes that concern a failover to a standby server.
const (
	CodeFailoverOK           Code = "failover-ok"
	CodeFailoverAhead        Code = "failover-ahead"
	CodeFailoverBlocked      Code = "failover-blocked"
	CodeFailoverLosesSlot    Code = "failover-loses-slot"
	CodeFailoverNoStandby    Code = "failover-no-standby"
	CodeFailoverOneForwarder Code = "failover-one-forwarder"
	CodeFailoverPatroni      Code = "failover-patroni"
	CodeFailoverStaleSlot    Code = "failover-stale-slot"
	CodeFailoverUnknown      Code = "failover-unknown"
)

// Codes that concern the receipt tables.
const (
	CodeReceiptConflict   Code = "receipt-conflict"
	CodeReceiptPrivileges Code = "receipt-privileges"
)

// Codes that concern dead letters and their table.
const (
	CodeDeadLetterMissing        Code = "dead-letter-missing"
	CodeDeadLetterPayloadMissing Code = "dead-letter-payload-missing"
	CodeDeadLetterPrivileges     Code = "dead-letter-privileges"
)

// Codes that concern the connection to NATS.
const (
	CodeNATSAuthorization     Code = "nats-authorization"
	CodeNATSCertificate       Code = "nats-certificate"
	CodeNATSClientCertificate Code = "nats-client-certificate"
	CodeNATSConnectionLimit   Code = "nats-connection-limit"
	CodeNATSPermission        Code = "nats-permission"
	CodeNATSUnreachable       Code = "nats-unreachable"
)

// Codes that concern the JetStream stream.
const (
	CodeStreamOK           Code = "stream-ok"
	CodeStreamAsync        Code = "stream-async"
	CodeStreamBatches      Code = "stream-batches"
	CodeStreamClock        Code = "stream-clock"
	CodeStreamConsumers    Code = "stream-consumers"
	CodeStreamDiffers      Code = "stream-differs"
	CodeStreamDropped      Code = "stream-dropped"
	CodeStreamError        Code = "stream-error"
	CodeStreamLimit        Code = "stream-limit"
	CodeStreamMaybeDropped Code = "stream-maybe-dropped"
	CodeStreamMessageSize  Code = "stream-message-size"
	CodeStreamMissing      Code = "stream-missing"
	CodeStreamNoInterest   Code = "stream-no-interest"
	CodeStreamOverlap      Code = "stream-overlap"
	CodeStreamPerSubject   Code = "stream-per-subject"
	CodeStreamPowerFailure Code = "stream-power-failure"
	CodeStreamQuota        Code = "stream-quota"
	CodeStreamRecreated    Code = "stream-recreated"
	CodeStreamRejected     Code = "stream-rejected"
	CodeStreamReplicas     Code = "stream-replicas"
	CodeStreamRepublish    Code = "stream-republish"
	CodeStreamResync       Code = "stream-resync"
	CodeStreamRolledBack   Code = "stream-rolled-back"
	CodeStreamShared       Code = "stream-shared"
	CodeStreamSubjects     Code = "stream-subjects"
	CodeStreamUnlimited    Code = "stream-unlimited"
	CodeStreamUnusable     Code = "stream-unusable"
	CodeStreamVersion      Code = "stream-version"
	CodeStreamWindow       Code = "stream-window"
)

// Codes that concern delivery as a whole.
const (
	CodeAuditFailing        Code = "audit-failing"
	CodeGap                 Code = "gap"
	CodeIncident            Code = "incident"
	CodeOlderCopy           Code = "older-copy"
	CodeOtherSystem         Code = "other-system"
	CodePoison              Code = "poison"
	CodePooler              Code = "pooler"
	CodePositionConflict    Code = "position-conflict"
	CodePositionInvalid     Code = "position-invalid"
	CodePostgres            Code = "postgres"
	CodePostgresLogin       Code = "postgres-login"
	CodePostgresUnreachable Code = "postgres-unreachable"
	CodeReceiptsFailing     Code = "receipts-failing"
	CodeStalled             Code = "stalled"
)

// Codes that concern a single command.
const (
	CodeBackfillMissing Code = "backfill-missing"
	CodeColumnMissing   Code = "column-missing"
	CodeDrillFailed     Code = "drill-failed"
	CodeEventUnknown    Code = "event-unknown"
	CodeHTTPListen      Code = "http-listen"
	CodeNoPostgres      Code = "no-postgres"
	CodeRehearsalOK     Code = "rehearsal-ok"
	CodeSlotsUsed       Code = "slots-used"
	CodeUndelivered     Code = "undelivered"
	CodeVerify          Code = "verify"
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

// NeedsRecover reports whether the recover command resolves errors with this code.
func (c Code) NeedsRecover() bool {
	switch c {
	case CodeSlotFailover, CodeSlotUndecodable, CodeGap, CodeStreamRecreated:
		return true
	default:
		return c.NeedsNewSlot()
	}
}
