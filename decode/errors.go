package decode

import (
	"errors"
	"fmt"
	"strings"
)

// ErrInvalidMessage means that a message is malformed, out of sequence, or of a kind that this
// package does not support.
var ErrInvalidMessage = errors.New("invalid pgoutput message")

// MissingColumnError reports a row without a column that is required or explicitly mapped.
type MissingColumnError struct {
	Table TableName

	// Field is the name of the [Field] or [ExtraColumn], and Column the column that it is mapped to.
	Field  string
	Column string

	// Available lists the columns that the row does have.
	Available []string
}

// Error names the missing column and the available ones.
func (e *MissingColumnError) Error() string {
	return fmt.Sprintf("column %q for %s not found in a row of table %s; available columns: %s",
		e.Column, e.Field, e.Table, strings.Join(e.Available, ", "))
}
