package slot

import (
	"regexp"
	"strconv"
	"strings"
)

// StandbyNames is a value of synchronous_standby_names that the server has accepted, in one of these forms:
//
//	db2, db3
//	[FIRST] 2 (db2, "db-3", *)
//	ANY 2 (db2, db3, db4)
//
// Source: src/backend/replication/syncrep_gram.y.
type StandbyNames string

var (
	// standbyMethod matches what precedes a list in parentheses, and captures the method and the number.
	standbyMethod = regexp.MustCompile(`(?i)^\s*(first|any)?\s*(\d+)\s*\(`)

	// standbyName matches one element of the list, with or without quotes.
	standbyName = regexp.MustCompile(`"(?:[^"]|"")*"|[^\s,()"]+`)
)

// IsSet reports whether replication is synchronous.
func (n StandbyNames) IsSet() bool {
	return n != ""
}

// Required returns the number of standby servers that a commit waits for.
func (n StandbyNames) Required() int {
	if !n.IsSet() {
		return 0
	}

	method := standbyMethod.FindStringSubmatch(string(n))
	if method == nil {
		return 1
	}

	number, _ := strconv.Atoi(method[2]) // The pattern matches only digits.

	return number
}

func (n StandbyNames) isQuorum() bool {
	method := standbyMethod.FindStringSubmatch(string(n))

	return method != nil && strings.EqualFold(method[1], "any")
}

// Matches reports whether the server takes a replication connection with this application_name for a
// standby server. Quotes affect neither the wildcard nor the case; see SyncRepGetStandbyPriority in
// src/backend/replication/syncrep.c.
func (n StandbyNames) Matches(applicationName string) bool {
	list := standbyMethod.ReplaceAllString(string(n), "")

	for _, name := range standbyName.FindAllString(list, -1) {
		if strings.HasPrefix(name, `"`) {
			name = strings.ReplaceAll(name[1:len(name)-1], `""`, `"`)
		}

		if name == "*" || strings.EqualFold(name, applicationName) {
			return true
		}
	}

	return false
}
