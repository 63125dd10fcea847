package sink

import (
	"fmt"
	"regexp"
	"strings"
	"unicode"
	"unicode/utf8"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/wire"
)

// Template makes a subject from an event's columns.
type Template struct {
	parts []templatePart
}

type templatePart struct {
	literal string // when column is empty
	column  string
	field   decode.Field
	extra   int // index of an extra column, or -1
}

// ParseTemplate reads a subject template such as
// "outbox.{aggregate_type}.{event_type}"; the names in braces are those of the mapping.
func ParseTemplate(text string, mapping decode.Mapping) (Template, error) {
	t := Template{}
	rest := text
	for rest != "" {
		open := strings.IndexAny(rest, "{}")
		if open < 0 {
			t.parts = append(t.parts, templatePart{literal: rest})
			break
		}
		if rest[open] == '}' {
			return Template{}, fmt.Errorf("subject template %q has a } without a {", text)
		}
		if open > 0 {
			t.parts = append(t.parts, templatePart{literal: rest[:open]})
		}
		end := strings.IndexByte(rest, '}')
		if end < open {
			return Template{}, fmt.Errorf("subject template %q has a { without a }", text)
		}
		part, err := columnPart(rest[open+1:end], mapping)
		if err != nil {
			return Template{}, fmt.Errorf("subject template %q: %w", text, err)
		}
		t.parts = append(t.parts, part)
		rest = rest[end+1:]
	}
	probe := regexp.MustCompile(`\{[^}]*\}`).ReplaceAllString(text, "x")
	if reason := wire.InvalidSubject(probe); reason != "" {
		return Template{}, fmt.Errorf("subject template %q does not make valid subjects: %s", text, reason)
	}
	return t, nil
}

func columnPart(name string, mapping decode.Mapping) (templatePart, error) {
	if f, ok := decode.ParseField(name); ok {
		if mapping.Column(f) == "" {
			return templatePart{}, fmt.Errorf("{%s} has no column in the mapping", name)
		}
		return templatePart{column: name, field: f, extra: -1}, nil
	}
	if i, ok := mapping.ExtraIndex(name); ok {
		return templatePart{column: name, extra: i}, nil
	}
	return templatePart{}, fmt.Errorf("{%s} is not a mapped column", name)
}

// Fields returns the fields that the template uses.
func (t Template) Fields() []decode.Field {
	var out []decode.Field
	for _, p := range t.parts {
		if p.column != "" && p.extra < 0 {
			out = append(out, p.field)
		}
	}
	return out
}

// append writes the subject of an event.
func (t Template) append(b []byte, ev *decode.Event) []byte {
	for _, p := range t.parts {
		switch {
		case p.column == "":
			b = append(b, p.literal...)
		case p.extra >= 0:
			b = appendToken(b, ev.Extra(p.extra))
		default:
			b = appendToken(b, ev.Value(p.field))
		}
	}
	return b
}

// appendToken writes a value such that it cannot break the subject around it. What
// a token may not hold is percent-encoded; an empty value becomes %00, which no
// text of PostgreSQL can be. Dots are kept unless they would make an empty token, so that
// consumers can filter on the parts of an event type such as "order.created".
func appendToken(b, value []byte) []byte {
	if len(value) == 0 {
		return append(b, "%00"...)
	}
	for i := 0; i < len(value); {
		c := value[i]
		switch {
		case c == '.':
			if i == 0 || i == len(value)-1 || value[i-1] == '.' {
				b = wire.AppendPercent(b, c)
			} else {
				b = append(b, c)
			}
		case c <= ' ' || c == '*' || c == '>' || c == 0x7f:
			b = wire.AppendPercent(b, c)
		case c >= utf8.RuneSelf:
			r, size := utf8.DecodeRune(value[i:])
			if (r == utf8.RuneError && size <= 1) || unicode.IsControl(r) {
				for _, c := range value[i : i+size] {
					b = wire.AppendPercent(b, c)
				}
			} else {
				b = append(b, value[i:i+size]...)
			}
			i += size
			continue
		default:
			b = append(b, c)
		}
		i++
	}
	return b
}

// subjectMatches reports whether a stream's subject filter covers a subject, or all subjects of another filter.
func subjectMatches(filter, subject string) bool {
	for {
		fTok, fRest, fMore := strings.Cut(filter, ".")
		if fTok == ">" && !fMore {
			return subject != ""
		}
		sTok, sRest, sMore := strings.Cut(subject, ".")
		if sTok == ">" || fTok != "*" && fTok != sTok {
			return false
		}
		if !fMore || !sMore {
			return fMore == sMore
		}
		filter, subject = fRest, sRest
	}
}
