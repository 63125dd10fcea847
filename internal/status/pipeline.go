package status

import (
	"cmp"
	"errors"
	"io"
	"strings"

	"github.com/dustin/go-humanize/english"

	"github.com/outbox-cdc/outbox-cdc/internal/fault"
)

// Stage describes one system that an event passes through.
type Stage struct {
	Name    string `json:"name"`
	Address string `json:"address"`
	Note    string `json:"note"`
	Level   Level  `json:"level"`
}

// The indexes of Document.Pipeline.
const (
	stagePostgres = iota
	stageForwarder
	stageStream
)

func (s *Stage) set(level Level, note string) {
	s.Level = level
	s.Note = sentences(note)
}

// stageOf returns the index of the stage in which a failure occurred.
func stageOf(failure *fault.Error) int {
	component := failure.Code.Component()

	switch {
	case component == fault.ComponentNATS, component == fault.ComponentStream:
		return stageStream
	case failure.Code == fault.CodePoison:
		return stageForwarder
	default:
		return stagePostgres
	}
}

// describePipeline records what is known about each stage, without regard to failures.
func (d *Document) describePipeline() {
	postgres := &d.Pipeline[stagePostgres]
	if d.Slot.Exists {
		postgres.set(levelOK, cmp.Or(d.describeBacklog(), "Reachable"))
	} else {
		postgres.set(levelNeutral, "Unknown")
	}

	process := &d.Pipeline[stageForwarder]
	process.Address = cmp.Or(orZero(d.Leader), orZero(d.Process).Host)

	switch {
	case !d.Delivering:
		process.set(levelNeutral, "Not delivering")
	case len(d.Standbys) == 0:
		process.set(levelOK, "Leader, without a standby")
	default:
		process.set(levelOK, "Leader; "+english.Plural(len(d.Standbys), "standby is", "standbys are")+" ready")
	}

	stream := &d.Pipeline[stageStream]
	if d.Stream.Messages != nil {
		stream.set(levelOK, formatEvents(int64(*d.Stream.Messages))+" in "+d.Stream.Name)
	} else {
		stream.set(levelNeutral, "Unknown")
	}
}

// markFailedStage shows a failure at the stage in which it occurred.
func (d *Document) markFailedStage(failure *fault.Error) {
	note := failure.Error()

	// The stage already shows the address, so the root cause ("connection refused") is enough.
	if failure.Code == fault.CodeNATSUnreachable || isPostgresUnreachable(failure) {
		causes := strings.Split(note, ": ")
		note = causes[len(causes)-1]
	}
	if errors.Is(failure, io.EOF) || errors.Is(failure, io.ErrUnexpectedEOF) {
		note = "the server closed the connection"
	}

	d.Pipeline[stageOf(failure)].set(levelCritical, note)
}
