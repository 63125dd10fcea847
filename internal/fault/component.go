package fault

import "slices"

// Component is the part of an installation that an error or finding concerns.
type Component string

// The components. ComponentServer is the PostgreSQL server.
const (
	ComponentNone        Component = ""
	ComponentServer      Component = "server"
	ComponentSchema      Component = "schema"
	ComponentTable       Component = "table"
	ComponentPublication Component = "publication"
	ComponentSlot        Component = "slot"
	ComponentReceipt     Component = "receipt"
	ComponentDeadLetter  Component = "dead-letter"
	ComponentNATS        Component = "nats"
	ComponentStream      Component = "stream"
)

// Component returns the component that the code concerns, or ComponentNone.
func (c Code) Component() Component {
	for component, codes := range componentCodes {
		if slices.Contains(codes, c) {
			return component
		}
	}

	return ComponentNone
}

var componentCodes = map[Component][]Code{
	ComponentServer: {
		CodeServerClock,
		CodeServerIdleTimeout,
		CodeServerRole,
		CodeServerSenders,
		CodeServerSlots,
		CodeServerSynchronousStandby,
		CodeServerTemporary,
		CodeServerWALLevel,
		CodeServerWALLimit,
	},
	ComponentSchema: {
		CodeSchemaColumn,
		CodeSchemaConflict,
		CodeSchemaIncomplete,
		CodeSchemaNewer,
		CodeSchemaOutdated,
		CodeSchemaPrivileges,
		CodeSchemaUserTable,
	},
	ComponentTable: {
		CodeTableOK,
		CodeTableAuditIndex,
		CodeTableColumn,
		CodeTableColumnType,
		CodeTableExposed,
		CodeTableIdentity,
		CodeTableInherited,
		CodeTableKind,
		CodeTableMissing,
		CodeTableNearMiss,
		CodeTableNewestRow,
		CodeTableNoTime,
		CodeTablePrivileges,
		CodeTableRowSecurity,
		CodeTableRowsDeleted,
		CodeTableSequenceID,
		CodeTableShadowed,
		CodeTableTopic,
		CodeTableUniqueID,
		CodeTableUnlogged,
		CodeTableWriters,
	},
	ComponentPublication: {
		CodePublicationOK,
		CodePublicationColumns,
		CodePublicationMissing,
		CodePublicationPublish,
		CodePublicationRoot,
		CodePublicationRowFilter,
		CodePublicationTable,
	},
	ComponentSlot: {
		CodeSlotOK,
		CodeSlotFailover,
		CodeSlotForeign,
		CodeSlotHeadroom,
		CodeSlotLost,
		CodeSlotMissing,
		CodeSlotTooOld,
		CodeSlotTwoPhase,
		CodeSlotUnreadable,
		CodeSlotUnreserved,
	},
	ComponentReceipt: {
		CodeReceiptConflict,
		CodeReceiptPrivileges,
	},
	ComponentDeadLetter: {
		CodeDeadLetterMissing,
		CodeDeadLetterPayloadMissing,
		CodeDeadLetterPrivileges,
		CodeDeadLetterTable,
	},
	ComponentNATS: {
		CodeNATSAuthorization,
		CodeNATSCertificate,
		CodeNATSClientCertificate,
		CodeNATSConnectionLimit,
		CodeNATSPermission,
		CodeNATSUnreachable,
	},
	ComponentStream: {
		CodeStreamOK,
		CodeStreamAsync,
		CodeStreamBatches,
		CodeStreamClock,
		CodeStreamConsumers,
		CodeStreamDiffers,
		CodeStreamDropped,
		CodeStreamError,
		CodeStreamLimit,
		CodeStreamMaybeDropped,
		CodeStreamMessageSize,
		CodeStreamMissing,
		CodeStreamNoInterest,
		CodeStreamOverlap,
		CodeStreamPerSubject,
		CodeStreamPowerFailure,
		CodeStreamQuota,
		CodeStreamRecreated,
		CodeStreamRejected,
		CodeStreamReplicas,
		CodeStreamResync,
		CodeStreamRolledBack,
		CodeStreamSubjects,
		CodeStreamUnknown,
		CodeStreamUnusable,
		CodeStreamVersion,
		CodeStreamWindow,
	},
}
