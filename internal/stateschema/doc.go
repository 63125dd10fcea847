// Package stateschema names the tables that the migrations create besides the outbox table, and
// provides the catalog queries about them that both the migration scripts and the commands run.
package stateschema
