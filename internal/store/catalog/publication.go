package catalog

import (
	"context"
	"fmt"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
)

// PublicationComment marks a publication that setup has created, and that uninstall may drop.
//
// The mark is a comment because a comment is dropped with its publication. A row in a table would
// remain, and uninstall would then drop a publication that a user has created under the same name.
const PublicationComment = "Created by outbox-cdc. Remove this comment to make uninstall keep the publication."

// Publication describes a publication and the tables that it includes.
type Publication struct {
	Name      string `json:"name"`
	Owner     string `json:"owner"`
	AllTables bool   `json:"all_tables"`

	// IsOurs reports whether the publication has [PublicationComment].
	IsOurs bool `json:"created_by_setup"`

	// Publish lists the published operations, such as "insert".
	Publish []string `json:"publish"`

	// ViaPartitionRoot determines whether Tables lists a partitioned table or its partitions.
	ViaPartitionRoot bool             `json:"publish_via_partition_root"`
	Tables           []PublishedTable `json:"tables"`
}

// PublishedTable is a row of pg_publication_tables.
type PublishedTable struct {
	// Name is the qualified name for display. Schema and Table identify the table.
	Name   string `json:"name"`
	Schema string `json:"schema"`
	Table  string `json:"table"`

	// Columns is nil before PostgreSQL 15, which introduced column lists.
	Columns []string `json:"columns"`

	// RowFilter is nil if all rows are published.
	RowFilter *string `json:"row_filter"`
}

// Find returns the entry for a table, or nil if the publication does not include it.
func (p *Publication) Find(table decode.TableName) *PublishedTable {
	for i, entry := range p.Tables {
		if entry.Schema == table.Schema && entry.Table == table.Name {
			return &p.Tables[i]
		}
	}

	return nil
}

// publicationSQL uses to_jsonb to read the columns that PostgreSQL 14 does not have.
const publicationSQL = `
	SELECT pubname AS name,
	       pg_get_userbyid(pubowner) AS owner,
	       puballtables AS all_tables,
	       obj_description(p.oid, 'pg_publication') IS NOT DISTINCT FROM $2::text AS is_ours,
	       array_remove(ARRAY[CASE WHEN pubinsert THEN 'insert' END,
	                          CASE WHEN pubupdate THEN 'update' END,
	                          CASE WHEN pubdelete THEN 'delete' END,
	                          CASE WHEN pubtruncate THEN 'truncate' END], NULL) AS publish,
	       pubviaroot AS via_partition_root,
	       (SELECT jsonb_agg(jsonb_build_object(
	                   'name', format('%I.%I', schemaname, tablename),
	                   'schema', schemaname,
	                   'table', tablename,
	                   'columns', to_jsonb(t)->'attnames',
	                   'row_filter', to_jsonb(t)->'rowfilter') ORDER BY schemaname, tablename)
	        FROM pg_publication_tables t
	        WHERE t.pubname = p.pubname) AS tables
	FROM pg_publication p
	WHERE pubname = $1`

// ReadPublication returns a publication, or nil if it does not exist.
func ReadPublication(ctx context.Context, conn *pg.Conn, name string) (*Publication, error) {
	return queryOptional[Publication](ctx, conn, fmt.Sprintf("read publication %q", name), publicationSQL, name, PublicationComment)
}

// blockingPublicationSQL takes the schema ($1) and name ($2) of a table. The table has no replica
// identity if relreplident is NOTHING (n), or DEFAULT (d) without a primary key.
const blockingPublicationSQL = `
	SELECT coalesce(min(pubname), '')
	FROM pg_publication
	JOIN pg_publication_tables USING (pubname)
	JOIN pg_namespace n ON nspname = schemaname
	JOIN pg_class c ON relnamespace = n.oid AND relname = tablename
	LEFT JOIN pg_index primary_key ON indrelid = c.oid AND indisprimary
	WHERE schemaname = $1 AND tablename = $2
	  AND (pubupdate OR pubdelete)
	  AND (relreplident = 'n' OR (relreplident = 'd' AND primary_key.indexrelid IS NULL))`

// FindBlockingPublication returns the name of a publication that makes UPDATE or DELETE fail
// because the table has no replica identity. It returns an empty string if there is none.
func FindBlockingPublication(ctx context.Context, conn *pg.Conn, table decode.TableName) (string, error) {
	return pg.QueryValue[string](ctx, conn, "read replica identity", blockingPublicationSQL, table.Schema, table.Name)
}

const publicationsOfSQL = `
	SELECT DISTINCT pubname::text
	FROM pg_publication_tables
	JOIN unnest($1::text[], $2::text[]) wanted (schema_name, table_name) ON schemaname = schema_name AND tablename = table_name
	ORDER BY 1`

// ListPublicationsOf returns the names of the publications that include any of the tables.
func ListPublicationsOf(ctx context.Context, conn *pg.Conn, tables []decode.TableName) ([]string, error) {
	var schemas, names []string
	for _, table := range tables {
		schemas = append(schemas, table.Schema)
		names = append(names, table.Name)
	}

	return pg.QueryStrings(ctx, conn, "list publications", publicationsOfSQL, schemas, names)
}
