package pg

// MigrationLock is the advisory lock that serializes migrations. It is "outbox" in ASCII.
const MigrationLock int64 = 0x6f7574626f78
