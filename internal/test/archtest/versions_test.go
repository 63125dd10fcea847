package archtest

import (
	"regexp"
	"slices"
	"strings"
	"testing"
)

// find returns the first group of a regular expression in a file.
func find(t *testing.T, name, pattern string) string {
	t.Helper()

	match := regexp.MustCompile(pattern).FindStringSubmatch(readPage(t, name))
	if match == nil {
		t.Fatalf("%s does not match %s", name, pattern)
	}

	return match[1]
}

func TestUsersGetTheVersionsOfTheMatrix(t *testing.T) {
	postgres := strings.Fields(find(t, "Makefile", `\nPOSTGRES +\?= (.*)`))
	nats := strings.Fields(find(t, "Makefile", `\nNATS +\?= (.*)`))
	nats = append(nats, find(t, "go.mod", `nats-server/v2 (v\S+)`))

	if version := find(t, "docker-compose.yml", `image: postgres:(\d+\.\d+)\n`); !slices.Contains(postgres, version) {
		t.Errorf("Compose uses PostgreSQL %s, which is not among %q", version, postgres)
	}

	for _, version := range []string{
		find(t, "docker-compose.yml", `image: nats:(\d+\.\d+\.\d+)-`),
		find(t, "README.md", `nats-server (\d+\.\d+) or later`) + ".0",
	} {
		if !slices.Contains(nats, "v"+version) {
			t.Errorf("Compose or the README names nats-server %s, which is not among %q", version, nats)
		}
	}
}
