package envtext

import (
	"errors"
	"os"
	"regexp"
	"strings"
)

// Trim removes surrounding white space and a byte order mark.
func Trim(text string) string {
	return strings.TrimSpace(strings.TrimPrefix(text, "\uFEFF"))
}

// Path trims a path, and replaces a leading ~/ with the home directory, if there is one.
func Path(text string) string {
	path := Trim(text)

	home, err := os.UserHomeDir()
	if err != nil || !strings.HasPrefix(path, "~/") {
		return path
	}

	return home + path[1:]
}

// variableReference matches $(NAME), ${NAME}, ${NAME:-default}, and $NAME as the whole text.
var variableReference = regexp.MustCompile(`\$\(\w+\)|\$\{\w+(:.*)?\}|^\$\w+$`)

// CheckURL rejects a connection string that is only white space, or still has the syntax of a shell.
// The error does not quote it.
func CheckURL(text string) error {
	trimmed := Trim(text)

	switch {
	case trimmed == "" && text != "":
		return errors.New("it is blank")
	case strings.IndexAny(trimmed, `"'`) == 0:
		return errors.New("it includes quotation marks")
	case variableReference.MatchString(trimmed):
		return errors.New("it contains an unexpanded variable")
	default:
		return nil
	}
}
