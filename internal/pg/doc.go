// Package pg opens connections to PostgreSQL, and provides quoting and SQLSTATEs for SQL code.
//
// Every session has the same settings, whatever the defaults of the role or database: fixed text
// formats, no server-side statement timeout, and only pg_catalog in the search_path. A connection
// pooler shares sessions between clients, so it is rejected before any setting is changed.
//
// No request waits forever for a server that has stopped responding, so callers need a deadline only
// to limit how long they wait for a healthy one; see watchdog.go.
//
// Errors never repeat the connection string, and a [Config] prints without its credentials.
package pg
