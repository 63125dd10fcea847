package forwarder

import (
	"fmt"
	"os"
	"strings"

	"github.com/outbox-cdc/outbox-cdc/replication"
)

// ApplicationName returns the application_name by which the status finds the connections of this process.
func ApplicationName(slot string) string {
	host, _ := os.Hostname() // The name is only displayed.

	return replication.ApplicationName(slot, fmt.Sprintf("%s[%d]", host, os.Getpid()))
}

// processName returns the name of this process as "host[pid]", shortened as it is in the
// application_name, so that logs and status agree.
func processName(slot string) string {
	return strings.TrimPrefix(ApplicationName(slot), replication.ApplicationName(slot, ""))
}
