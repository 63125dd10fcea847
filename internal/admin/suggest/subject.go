package suggest

import (
	"context"
	"slices"
	"strings"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/rules"
	"github.com/outbox-cdc/outbox-cdc/internal/wire"
	"github.com/outbox-cdc/outbox-cdc/sink"
)

// chooseSubject adds --columns, --subject and --stream-subjects to the command, which depend on each
// other.
//
// A message's subject comes from the row's topic column if that is set, and otherwise from a template
// such as outbox.{event_type}. The template must use only columns that the table has, and the stream's
// subjects must cover both the template and the topics.
func (s *suggester) chooseSubject(ctx context.Context) error {
	topics, err := s.readTopics(ctx)
	if err != nil {
		return err
	}

	if !s.templateFits() {
		if err := s.replaceTemplate(topics); err != nil {
			return err
		}
	}

	if !s.Outbox.Columns.IsZero() || !s.request.Outbox.Columns.IsZero() {
		s.Command = s.Command.With("columns", definition.FormatMapping(s.Outbox.Columns))
	}
	if s.Outbox.Subject != s.request.Outbox.Subject {
		s.Command = s.Command.With("subject", s.Outbox.Subject)
	}

	s.noteEffectOnConsumers()

	if s.request.ChooseSubjects {
		return s.chooseStreamSubjects(ctx, topics)
	}

	return nil
}

const topicTemplate = "{topic}"

// unknownSubjects stands for subjects that only the user can name. Setup rejects it.
const unknownSubjects = "<SUBJECTS>"

// noteEffectOnConsumers names the flags that existing consumers may need, but that the command omits.
func (s *suggester) noteEffectOnConsumers() {
	if given := s.request.Outbox; s.Outbox.Subject != given.Subject && !given.HasDefaultSubject() {
		s.note("to keep the subject %s, map each of its fields with --columns", given.Subject)
	}

	isDebezium := strings.HasPrefix(definition.FormatMapping(s.Outbox.Columns), "debezium")
	if _, hasID := s.Outbox.Columns.ExtraIndex("id"); isDebezium && !hasID {
		s.note("existing consumers of Debezium need --format payload, id=id in --columns, and their --subject and --stream")
	}
}

// topics summarizes the topic column. The zero value means that there is no such column or no row.
type topics struct {
	// filters cover the topics of the existing rows.
	filters []string

	// hasNull reports whether some rows need the template.
	hasNull bool
}

// topicFiltersSQL reduces order.created to order.>, and NULL to the empty string.
const topicFiltersSQL = `
	SELECT DISTINCT coalesce(regexp_replace({column}::text, '\..*', '.>'), '')
	FROM {table}
	ORDER BY 1
	LIMIT 100`

func (s *suggester) readTopics(ctx context.Context) (topics, error) {
	column := s.column(decode.FieldTopic)
	if column == nil {
		return topics{}, nil
	}

	filters, err := s.sample(ctx, topicFiltersSQL, column)
	if err != nil {
		return topics{}, err
	}

	found := topics{hasNull: slices.Contains(filters, "")}
	for _, filter := range filters {
		if parsed, err := sink.ParseSubjects(filter); err == nil && len(parsed) == 1 {
			found.filters = append(found.filters, filter)
		}
	}

	return found, nil
}

// templateFits reports whether the table has the template's columns and a stream can store its subjects.
// If the user has chosen the template, it is the stream that has to adapt.
func (s *suggester) templateFits() bool {
	for field := range decode.Field(decode.NumFields) {
		if s.Outbox.SubjectUses(field.String()) && s.column(field) == nil {
			return false
		}
	}

	if s.request.ChooseSubjects || !s.Outbox.HasDefaultSubject() {
		return true
	}

	stream := sink.StreamStatus{Subjects: s.request.StreamSubjects}

	return len(stream.Subjects) == 0 || stream.CoversSome(s.Outbox.Subject)
}

// replaceTemplate chooses a template that uses only the columns that the table has.
func (s *suggester) replaceTemplate(topics topics) error {
	topic := s.column(decode.FieldTopic)
	if topic == nil || topics.hasNull {
		s.Outbox.Subject = s.buildTemplate()
		return nil
	}

	if s.column(decode.FieldEventType) == nil {
		if err := s.Outbox.Columns.Set(decode.FieldEventType.String(), topic.Name); err != nil {
			return err
		}
	}

	if len(topics.filters) > 0 || !s.request.ChooseSubjects {
		s.Outbox.Subject = topicTemplate
		return nil
	}

	// Without a row, only a subject under a fixed prefix is certain to reach the stream.
	s.Outbox.Subject = s.buildTemplate()
	s.note("no row shows which topics exist, so subjects become %s: to publish to the topics themselves, "+
		"repeat your command with --stream-subjects", s.Outbox.Subject)

	return s.Outbox.Columns.Set(decode.FieldTopic.String(), "")
}

// buildTemplate returns the default template without the fields that have no column. It keeps the
// prefix of the stream's subjects or of the user's template.
func (s *suggester) buildTemplate() string {
	template := s.Outbox.Slot

	for _, subject := range slices.Concat(s.request.StreamSubjects, rules.DefaultSubjects(s.Outbox.Subject)) {
		if prefix, ok := strings.CutSuffix(subject, ".>"); ok && !strings.Contains(prefix, "*") {
			template = prefix
			break
		}
	}

	var tokens []string

	for _, field := range []decode.Field{decode.FieldAggregateType, decode.FieldEventType} {
		if s.column(field) != nil {
			tokens = append(tokens, "{"+field.String()+"}")
		}
	}
	if len(tokens) == 0 {
		tokens = []string{"event"}
	}

	return template + "." + strings.Join(tokens, ".")
}

// chooseStreamSubjects adds the topics to the subjects of the template.
func (s *suggester) chooseStreamSubjects(ctx context.Context, topics topics) error {
	defaults := rules.DefaultSubjects(s.Outbox.Subject)
	subjects := slices.Clone(defaults)

	if len(subjects) == 0 && s.Outbox.Subject != topicTemplate {
		var err error
		if subjects, err = s.readSubjects(ctx); err != nil {
			return err
		}
	}

	// A stream's subjects must not overlap. Of order.events and the topic filter order.>, keep the filter,
	// which is never the narrower one.
	subjects = slices.DeleteFunc(subjects, func(subject string) bool {
		return slices.ContainsFunc(topics.filters, func(filter string) bool { return wire.SubjectsOverlap(filter, subject) })
	})
	subjects = append(subjects, topics.filters...)

	switch {
	case len(subjects) == 0:
		s.Command = s.Command.With("stream-subjects", unknownSubjects)
		s.note("replace %s with the subjects of the events, separated by commas", unknownSubjects)

	case !slices.Equal(subjects, defaults):
		s.Command = s.Command.With("stream-subjects", strings.Join(subjects, ","))
		s.note("--stream-subjects covers the topics of the existing rows, and other topics become dead letters")
	}

	return nil
}

const (
	maxSubjects = 100

	// prefixValuesSQL returns one value more than maxSubjects.
	prefixValuesSQL = `SELECT DISTINCT {column}::text FROM {table} WHERE {column} IS NOT NULL ORDER BY 1 LIMIT 101`
)

// readSubjects fills the template's first placeholder with the values of the existing rows, so that
// {aggregate_type}.events yields order.events. It returns none unless a stream can have them all.
func (s *suggester) readSubjects(ctx context.Context) (subjects []string, err error) {
	before, rest, _ := strings.Cut(s.Outbox.Subject, "{")
	name, after, _ := strings.Cut(rest, "}")

	column := s.request.Table.Column(s.Outbox.Columns.OriginalColumn(name))
	if column == nil {
		return nil, nil
	}

	values, err := s.sample(ctx, prefixValuesSQL, column)
	if err != nil || len(values) > maxSubjects {
		return nil, err
	}

	for _, value := range values {
		subjects = append(subjects, sink.SubjectsFor(before+value+after)...)
	}

	subjects, _ = sink.ParseSubjects(strings.Join(subjects, ",")) // An invalid list yields none.

	return subjects, nil
}
