package sink

import (
	"fmt"
	"regexp"
)

// If NATS denies a subject, the hint names the permission to add. For a reply subject such as
// "_INBOX.<random>.1", that has to be "_INBOX.>", because the next one will differ.

// violationPattern matches the server's report of a denied subject, which nats.go passes on only as text.
var violationPattern = regexp.MustCompile(`(Publish|Subscription) to "([^"]+)"`)

// variableSubjects match the subjects whose last tokens differ from one message to the next, so that a permission
// for the denied one would not help. The first group is the constant part.
var variableSubjects = []*regexp.Regexp{
	// The consumers that read a stream have random names.
	regexp.MustCompile(`^(.+\.CONSUMER\.(?:CREATE|DELETE|INFO|MSG\.NEXT)\.[^.]+\.).`),
	regexp.MustCompile(`^(\$JS\.FC\.).`),

	// An inbox consists of a prefix and a NUID.
	regexp.MustCompile(`^([^$].*?\.)[0-9A-Za-z]{22}(?:\.|$)`),

	// A probe stands for the events; see [Publisher.Probe].
	regexp.MustCompile(`^([^$].*?\.)[^.]*probe`),
}

// creationSubjects match the requests that only the creator of a stream makes. A forwarder is not meant to have them.
var creationSubjects = regexp.MustCompile(`\.STREAM\.(NAMES$|CREATE\.)`)

// permissionHint names the one permission whose absence a violation reports, or the user who has it.
func permissionHint(violation error) string {
	match := violationPattern.FindStringSubmatch(violation.Error())
	if match == nil {
		return "look up the denied subject in the server's log, and allow it for this user"
	}

	operation := "publish"
	if match[1] == "Subscription" {
		operation = "subscribe"
	}

	denied := match[2]
	if creationSubjects.MatchString(denied) {
		return "repeat the command with the credentials of the NATS administrator"
	}

	for _, pattern := range variableSubjects {
		if constant := pattern.FindStringSubmatch(denied); constant != nil {
			return fmt.Sprintf("allow this user to %s to %s>, which covers %s", operation, constant[1], denied)
		}
	}

	return fmt.Sprintf("allow this user to %s to %s", operation, denied)
}
