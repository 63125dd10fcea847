package fault

import "errors"

// The exit codes of the program. Supervisors rely on these values.
const (
	ExitOK             = 0
	ExitFailed         = 1
	ExitUsage          = 2
	ExitOperator       = 3
	ExitForcedShutdown = 130
)

// ErrForcedShutdown means that a second signal interrupted a graceful shutdown.
var ErrForcedShutdown = errors.New("a second signal has interrupted the shutdown")

// ExitCode returns the exit code for the result of a command.
func ExitCode(err error) int {
	if err == nil {
		return ExitOK
	}
	if errors.Is(err, ErrForcedShutdown) {
		return ExitForcedShutdown
	}

	switch Classify(err).Class {
	case Usage:
		return ExitUsage
	case Operator, Poison:
		return ExitOperator
	default:
		return ExitFailed
	}
}
