package cli

import (
	"errors"
	"regexp"
	"strings"
)

// Masking passwords in the output would reveal them: "slot=***" shows that the password is the name
// of the slot. Two rules keep them from reaching the output instead:
//
//   - Connection strings go only into pg.Config and sink.ClientConfig, whose String methods and
//     errors omit credentials.
//   - Any other input is rejected, without being quoted, if it is recognizable as a credential.

var errCredentials = errors.New("must not contain credentials; pass them in a file, --database-url or --nats-url")

var credentialPattern = regexp.MustCompile(strings.Join([]string{
	`://[^/\s]+(:\S*)?@`,   // a URL with a password or token
	`---BEGIN`,             // the contents of a PEM or NATS credentials file
	`^LS0tLS1CRUdJT`,       // the same in base64
	`^eyJ[\w-]+\.[\w-]+\.`, // a JWT
	`^SU[A-Z2-7]{56}\s*$`,  // an NKey user seed
}, "|"))

func containsCredentials(text string) bool {
	return credentialPattern.MatchString(text)
}

var leadingName = regexp.MustCompile(`^[\w-]*`)

// displayName truncates an unknown command, flag or key at the first character that no name
// contains. The rest may be a misplaced connection string.
func displayName(text string) string {
	name := leadingName.FindString(text)
	if name != text {
		return name + "..."
	}

	return name
}
