package fault

import "errors"

// Classify returns the first [Error] in err's chain, or else derives one from err's type. Errors of
// unknown type, such as network errors, are transient.
func Classify(err error) *Error {
	if classified, ok := errors.AsType[*Error](err); ok {
		return classified
	}

	if classified := classifyNATS(err); classified != nil {
		return classified
	}

	if classified := classifyPostgres(err); classified != nil {
		return classified
	}

	return NewTransient("", "", err)
}

// NeedsNewSlot reports whether replacing the slot resolves err.
func NeedsNewSlot(err error) bool {
	return err != nil && Classify(err).Code.NeedsNewSlot()
}

// IsTransient reports whether err is a failure that a retry may resolve.
func IsTransient(err error) bool {
	return err != nil && Classify(err).Class == Transient
}
