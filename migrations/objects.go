package migrations

import (
	"regexp"
	"strings"
)

// Kind is the type of a database object.
type Kind string

// The kinds of object whose presence is checked.
const (
	Table    Kind = "table"
	Column   Kind = "column"
	Function Kind = "function"
)

// Object is a table, column or function that a migration creates.
type Object struct {
	Kind Kind `json:"kind"`

	// Schema and Name identify the function or table.
	Schema string `json:"schema"`
	Name   string `json:"name"`

	// Column is empty unless the object is a column of that table.
	Column string `json:"column"`

	// Definition is the type and constraints of a column.
	Definition string `json:"definition"`
}

var (
	// createTable captures the name, which is empty for the outbox table, and the body.
	createTable = regexp.MustCompile(`(?s)CREATE TABLE IF NOT EXISTS (?:\{table\}|\{schema\}\.(\w+)) \((.*?)\n\);`)

	// columnLine captures the name and the definition. Table constraints start in upper case.
	columnLine = regexp.MustCompile(`(?m)^  ([a-z]\w*) +(.*?),? *(?:--.*)?$`)
)

// declaredObjects extracts tables and columns from a migration, so that no second list can go stale.
func (s Set) declaredObjects(template string) []Object {
	var objects []Object

	for _, match := range createTable.FindAllStringSubmatch(template, -1) {
		table := Object{Kind: Table, Schema: s.StateSchema, Name: match[1]}
		if table.Name == "" {
			table = Object{Kind: Table, Schema: s.Schema, Name: s.Table}
		}
		objects = append(objects, table)

		for _, line := range columnLine.FindAllStringSubmatch(match[2], -1) {
			column := table
			column.Kind = Column
			column.Column = line[1]
			column.Definition = strings.ReplaceAll(strings.Join(strings.Fields(line[2]), " "), "{uuidv7}", uuidV7SQL)

			objects = append(objects, column)
		}
	}

	return objects
}

// declaredStateTables returns the tables that the migrations in a directory create, except for the
// outbox table.
func declaredStateTables(dir string) []string {
	var names []string

	for _, entry := range readDir(dir) {
		for _, match := range createTable.FindAllStringSubmatch(readFile(dir, entry.Name()), -1) {
			if name := match[1]; name != "" {
				names = append(names, name)
			}
		}
	}

	return names
}
