package migrations

import (
	"cmp"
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

	// Name is the name of the function or table, without the schema.
	Name string `json:"name"`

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
func declaredObjects(template, outboxTable string) []Object {
	var objects []Object

	for _, table := range createTable.FindAllStringSubmatch(template, -1) {
		name := cmp.Or(table[1], outboxTable)
		objects = append(objects, Object{Kind: Table, Name: name})

		for _, column := range columnLine.FindAllStringSubmatch(table[2], -1) {
			definition := strings.Join(strings.Fields(column[2]), " ")
			objects = append(objects, Object{Kind: Column, Name: name, Column: column[1], Definition: definition})
		}
	}

	return objects
}
