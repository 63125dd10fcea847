// Package pg opens connections to PostgreSQL, and provides quoting and SQLSTATEs for SQL code.
//
// Every session has the same settings, whatever the defaults of the role or database: fixed text
// formats, no server-side statement timeout, and only pg_catalog in the search_path. A connection
// pooler shares sessions between clients, so it is rejected before any setting is changed.
//
// Errors never repeat the connection string, and a [Config] prints without its credentials.
//
// Start with connect.go, which uses config.go, pooler.go and session.go. errors.go classifies a
// failure, and connecterror.go words it. The other files are independent helpers.
package pg
