package fault

import "errors"

// classifyPostgres classifies the errors of PostgreSQL and of the packages that talk to it. It
// returns nil for any other error.
func classifyPostgres(err error) *Error {
	var notice interface{ SkipsPublication() bool }
	if errors.As(err, &notice) {
		return NewOperator(CodeSlotUnreadable, "", HintRecover, err)
	}

	var hinted interface{ Hint() string }
	if errors.As(err, &hinted) {
		return NewOperator(CodePostgres, "", hinted.Hint(), err)
	}

	var response interface{ SQLState() string }
	if errors.As(err, &response) {
		return classifySQLState(response.SQLState(), err)
	}

	return nil
}
