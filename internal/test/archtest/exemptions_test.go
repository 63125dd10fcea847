package archtest

import (
	"regexp"
	"strings"
	"testing"
)

var (
	// exemptionLiteral matches the start of an exemption of the random operations. exemptionFields captures its
	// name, its page and its phrase.
	exemptionLiteral = regexp.MustCompile(`&exemption\{`)
	exemptionFields  = regexp.MustCompile(exemptionLiteral.String() + `"([^"]+)",\s+"([^"]+)",\s+"([^"]+)"\}`)
)

func TestExemptionsQuoteTheDocumentation(t *testing.T) {
	files := readTextFiles(t)
	checked := 0

	for file, text := range files {
		if !strings.HasPrefix(file, "internal/test/e2e/") {
			continue
		}

		exemptions := exemptionFields.FindAllStringSubmatch(text, -1)
		if len(exemptions) != len(exemptionLiteral.FindAllString(text, -1)) {
			t.Errorf("%s has an exemption that is not a name, a page and a phrase", file)
		}

		for _, fields := range exemptions {
			name := fields[1]
			page := fields[2]
			phrase := fields[3]

			if unwrapped := strings.Join(strings.Fields(files[page]), " "); !strings.Contains(unwrapped, phrase) {
				t.Errorf("%s: the exemption %s quotes %q, which %s does not say", file, name, phrase, page)
			}

			checked++
		}
	}

	if checked == 0 {
		t.Fatal("found no exemptions")
	}
}
