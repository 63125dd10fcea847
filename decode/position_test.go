package decode_test

import (
	"cmp"
	"math"
	"slices"
	"strings"
	"testing"

	"github.com/jackc/pglogrepl"

	"github.com/outbox-cdc/outbox-cdc/decode"
)

func mustParsePosition(t *testing.T, text string) decode.Position {
	t.Helper()

	position, err := decode.ParsePosition(text)
	if err != nil {
		t.Fatal(err)
	}

	return position
}

func TestPositionRoundTripsThroughText(t *testing.T) {
	for text, position := range map[string]decode.Position{
		"0:0/0:0":           {},
		"1:0/16B3748:0":     {Timeline: 1, CommitLSN: 0x16B3748},
		"2:A/0:10":          {Timeline: 2, CommitLSN: 0xA_0000_0000, Ordinal: 10},
		"2:10/1000:1":       {Timeline: 2, CommitLSN: 0x10_0000_1000, Ordinal: 1},
		"3:0/FFFFFFFF:1000": {Timeline: 3, CommitLSN: 0xFFFFFFFF, Ordinal: 1000},
		"4294967295:FFFFFFFF/FFFFFFFF:18446744073709551615": {
			Timeline:  math.MaxUint32,
			CommitLSN: math.MaxUint64,
			Ordinal:   math.MaxUint64,
		},
	} {
		if got := position.String(); got != text {
			t.Errorf("%#v prints as %s, want %s", position, got, text)
		}

		if lsn := strings.Split(text, ":")[1]; lsn != position.CommitLSN.String() {
			t.Errorf("pglogrepl prints LSN %s as %s", lsn, position.CommitLSN)
		}

		for _, form := range []string{text, strings.ToLower(text)} {
			if got := mustParsePosition(t, form); got != position {
				t.Errorf("%s was parsed as %#v", form, got)
			}
		}
	}
}

func TestInvalidPositionsAreRejected(t *testing.T) {
	for problem, texts := range map[string][]string{
		"missing part":   {"", ":", "::", "1:0/0", "1:0/0:", ":0/0:0", "1:0:0", "1:/:0", "1:0/:0"},
		"extra text":     {"1:0/0:0:0", "1: 0/0:0", "1:0/0:0 ", "1:0/0x:0"},
		"invalid number": {"+1:0/0:0", "a:0/0:0", "1:0/g:0", "1:0x0/0:0", "1:0/0:-1", "1:0/0:1_0"},
		"overflow":       {"4294967296:0/0:0", "1:100000000/0:0", "1:0/100000000:0", "1:0/0:18446744073709551616"},
	} {
		for _, text := range texts {
			got, err := decode.ParsePosition(text)
			if err == nil || !strings.Contains(err.Error(), "position") {
				t.Errorf("%s: %q was parsed as %s, %v", problem, text, got, err)
			}
		}
	}
}

func TestPositionsCompareAsThreeNumbers(t *testing.T) {
	ascending := []string{"1:0/9:5", "1:0/A:0", "1:0/A:1", "1:0/A:10", "1:0/10:2", "1:1/0:0", "2:0/1:0", "10:0/0:0"}

	for i, a := range ascending {
		for j, b := range ascending {
			got := mustParsePosition(t, a).Compare(mustParsePosition(t, b))
			if want := cmp.Compare(i, j); got != want {
				t.Errorf("%s compared with %s: got %d, want %d", a, b, got, want)
			}
		}
	}
}

func TestTimelineHistoryAssignsEveryLSN(t *testing.T) {
	const history = "1\t0/1519BA8\tno recovery target specified\n" +
		"\n" +
		"# a comment\n" +
		"2\t0/3000000\tbefore 2026-02-01 00:00:00+00\n"

	timelines, err := decode.ParseTimelineHistory([]byte(history), 4)
	if err != nil {
		t.Fatal(err)
	}

	wantSwitches := []decode.TimelineSwitch{{Timeline: 1, EndLSN: 0x1519BA8}, {Timeline: 2, EndLSN: 0x3000000}}
	if timelines.Current != 4 || !slices.Equal(timelines.Switches, wantSwitches) {
		t.Fatalf("got %+v, want %+v and then timeline 4", timelines, wantSwitches)
	}

	for lsn, want := range map[pglogrepl.LSN]uint32{
		0:              1,
		0x1519BA7:      1,
		0x1519BA8:      2,
		0x2FFFFFF:      2,
		0x3000000:      4,
		math.MaxUint64: 4,
	} {
		if got := timelines.At(lsn); got != want {
			t.Errorf("%s is on timeline %d, want %d", lsn, got, want)
		}
	}
}

func TestFirstTimelineNeedsNoHistory(t *testing.T) {
	timelines, err := decode.ParseTimelineHistory(nil, 1)
	if err != nil || timelines.At(5) != 1 {
		t.Errorf("got %+v, %v; want only timeline 1", timelines, err)
	}
}

func TestInvalidTimelineHistoryIsRejected(t *testing.T) {
	for _, history := range []string{"1", "x\t0/0", "1\t0"} {
		if got, err := decode.ParseTimelineHistory([]byte(history), 4); err == nil {
			t.Errorf("%q was parsed as %+v", history, got)
		}
	}
}

func TestOnlyOddLSNsAreBetweenCommits(t *testing.T) {
	for text, want := range map[string]bool{
		"0:0/0:0":       false,
		"1:0/16B3748:1": false,
		"1:1/0:0":       false,
		"2:0/16B3747:0": true,
		"1:0/16B3749:4": true,
	} {
		if got := mustParsePosition(t, text).IsBetweenCommits(); got != want {
			t.Errorf("%s: got %t, want %t", text, got, want)
		}
	}
}

func TestBeforeSeparatesEarlierCommitsFromAllOthers(t *testing.T) {
	const switchLSN = 0x100

	timelines := decode.Timelines{Current: 2, Switches: []decode.TimelineSwitch{{Timeline: 1, EndLSN: switchLSN}}}

	for lsn := pglogrepl.LSN(switchLSN - 16); lsn <= switchLSN+16; lsn++ {
		between := timelines.Before(lsn)
		if !between.IsBetweenCommits() || between.Timeline != timelines.At(between.CommitLSN) {
			t.Errorf("before %s: got %s, want an odd LSN and its timeline", lsn, between)
		}

		for commitLSN := pglogrepl.LSN(switchLSN - 24); commitLSN <= switchLSN+24; commitLSN += 8 {
			event := decode.Position{Timeline: timelines.At(commitLSN), CommitLSN: commitLSN, Ordinal: 5}

			if got, want := event.Compare(between) < 0, commitLSN < lsn; got != want {
				t.Errorf("before %s: %s precedes %s is %t, want %t", lsn, event, between, got, want)
			}
		}
	}
}
