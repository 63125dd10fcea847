package fault

// The codes in this file are labels that may change in any release. No documentation may name them.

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
	CodeServerOutputPlugin       Code = "server-output-plugin"
	CodeServerPrivileges         Code = "server-privileges"
	CodeServerSynchronousStandby Code = "server-synchronous-standby"
	CodeServerTemporary          Code = "server-temporary"
)

// Codes that concern the objects that the migrations create.
const (
	CodeSchemaConflict   Code = "schema-conflict"
	CodeSchemaNewer      Code = "schema-newer"
	CodeSchemaOutdated   Code = "schema-outdated"
	CodeSchemaPrivileges Code = "schema-privileges"
	CodeSchemaUserTable  Code = "schema-user-table"
)

// Codes that concern the outbox table.
const (
	CodeTableOK          Code = "table-ok"
	CodeTableColumn      Code = "table-column"
	CodeTableColumnType  Code = "table-column-type"
	CodeTableIdentity    Code = "table-identity"
	CodeTableInherited   Code = "table-inherited"
	CodeTableKind        Code = "table-kind"
	CodeTableNewestRow   Code = "table-newest-row"
	CodeTableNoOrder     Code = "table-no-order"
	CodeTableReplaced    Code = "table-replaced"
	CodeTableRowSecurity Code = "table-row-security"
	CodeTableShadowed    Code = "table-shadowed"
	CodeTableTopic       Code = "table-topic"
	CodeTableUnlogged    Code = "table-unlogged"
	CodeTableWriters     Code = "table-writers"
)

// Codes that concern the publication.
const (
	CodePublicationOK        Code = "publication-ok"
	CodePublicationChanged   Code = "publication-changed"
	CodePublicationColumns   Code = "publication-columns"
	CodePublicationMissing   Code = "publication-missing"
	CodePublicationPublish   Code = "publication-publish"
	CodePublicationRowFilter Code = "publication-row-filter"
	CodePublicationShared    Code = "publication-shared"
	CodePublicationTable     Code = "publication-table"
)

// Codes that concern the replication slot.
const (
	CodeSlotOK         Code = "slot-ok"
	CodeSlotFailover   Code = "slot-failover"
	CodeSlotForeign    Code = "slot-foreign"
	CodeSlotTwoPhase   Code = "slot-two-phase"
	CodeSlotUnreadable Code = "slot-unreadable"
)

// Codes that concern a failover to a standby server.
const (
	CodeFailoverOK        Code = "failover-ok"
	CodeSynchronousOK     Code = "synchronous-ok"
	CodeFailoverNoStandby Code = "failover-no-standby"
)

// Codes that concern the ledger and the dead letters.
const (
	CodeReceiptConflict          Code = "receipt-conflict"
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
)

// Codes that concern the JetStream stream.
const (
	CodeStreamOK           Code = "stream-ok"
	CodeStreamClock        Code = "stream-clock"
	CodeStreamConsumers    Code = "stream-consumers"
	CodeStreamDiffers      Code = "stream-differs"
	CodeStreamError        Code = "stream-error"
	CodeStreamMaybeDropped Code = "stream-maybe-dropped"
	CodeStreamMessageSize  Code = "stream-message-size"
	CodeStreamOverlap      Code = "stream-overlap"
	CodeStreamRejected     Code = "stream-rejected"
	CodeStreamResync       Code = "stream-resync"
	CodeStreamSubjects     Code = "stream-subjects"
	CodeStreamUnusable     Code = "stream-unusable"
	CodeStreamVersion      Code = "stream-version"
	CodeStreamWindow       Code = "stream-window"
)

// Codes that concern delivery as a whole.
const (
	CodeOtherSystem     Code = "other-system"
	CodePositionInvalid Code = "position-invalid"
	CodePostgres        Code = "postgres"
	CodePostgresLogin   Code = "postgres-login"
)

// Codes that concern a single command.
const (
	CodeBackfillMissing Code = "backfill-missing"
	CodeColumnMissing   Code = "column-missing"
	CodeDrillFailed     Code = "drill-failed"
	CodeEventUnknown    Code = "event-unknown"
	CodeHTTPListen      Code = "http-listen"
	CodeNoPostgres      Code = "no-postgres"
	CodeSlotHeld        Code = "slot-held"
	CodeSlotsUsed       Code = "slots-used"
	CodeUndelivered     Code = "undelivered"
	CodeVerify          Code = "verify"
)
