package gap

import (
	"slices"
	"testing"

	"github.com/outbox-cdc/outbox-cdc/internal/store/ledger"
)

// The kinds of rows that a decision can publish.
var (
	noRows         []Kind
	recentRows     = []Kind{Found}
	unreportedRows = []Kind{Found, Older}
	allRows        = []Kind{Found, Older, Reported}
)

// expectPublished also checks that each kind of row is either published or reported.
func expectPublished(t *testing.T, situation Situation, want []Kind) {
	t.Helper()

	decided := Decide(situation)

	for _, kind := range allRows {
		isPublished := slices.Contains(decided.Publish, kind)
		isReported := slices.Contains(decided.Report, kind)

		if isPublished != slices.Contains(want, kind) || isPublished == isReported {
			t.Errorf("%+v: publishes %v and reports %v, want to publish %v and report the rest", situation, decided.Publish, decided.Report, want)

			return
		}
	}
}

func TestEvidenceDecidesWhichRowsArePublished(t *testing.T) {
	t.Parallel()

	for name, test := range map[string]struct {
		evidence ledger.Evidence
		want     []Kind
	}{
		"clean stop":               {ledger.Evidence{HasStoppedCleanly: true}, noRows},
		"crash of an idle leader":  {ledger.Evidence{}, noRows},
		"failover, slot not ahead": {ledger.Evidence{IsOnUnreadTimeline: true}, noRows},

		"crash":                   {ledger.Evidence{IsSlotAhead: true}, recentRows},
		"first session":           {ledger.Evidence{IsPublicationUnknown: true}, recentRows},
		"row filter changed back": {ledger.Evidence{IsRowIdentityChanged: true}, recentRows},
		"before a table switch":   {ledger.Evidence{IsPublicationAltered: true, NamesFormerTable: true}, recentRows},

		"slot moved after a clean stop": {ledger.Evidence{IsSlotAhead: true, HasStoppedCleanly: true}, unreportedRows},
		"slot beyond the switch point":  {ledger.Evidence{IsSlotAhead: true, IsOnUnreadTimeline: true}, unreportedRows},
		"publication altered":           {ledger.Evidence{IsPublicationAltered: true}, unreportedRows},
		"publication altered and crash": {ledger.Evidence{IsPublicationAltered: true, IsSlotAhead: true}, unreportedRows},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()

			situation := Situation{Authority: Automatic, Interruption: test.evidence.Grade(), Stage: ledger.StageReady, HasSameRowIdentity: true}
			expectPublished(t, situation, test.want)
		})
	}
}

func TestOnlyAnOperatorPublishesDoubtfulRows(t *testing.T) {
	t.Parallel()

	for name, test := range map[string]struct {
		change func(*Situation)
		want   []Kind
	}{
		"backfill chosen":         {func(s *Situation) { s.Stage = ledger.StageBackfillChosen }, unreportedRows},
		"no backfill chosen":      {func(s *Situation) { s.Stage = ledger.StageNew }, noRows},
		"another event ID column": {func(s *Situation) { s.HasSameRowIdentity = false }, noRows},
		"recovery turned off":     {func(s *Situation) { s.Authority = ReportOnly }, noRows},
		"no interruption":         {func(s *Situation) { s.Interruption = ledger.Uninterrupted }, noRows},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()

			situation := Situation{Authority: Automatic, Interruption: ledger.Certain, Stage: ledger.StageReady, HasSameRowIdentity: true}
			test.change(&situation)
			expectPublished(t, situation, test.want)

			situation.Authority = Operator
			expectPublished(t, situation, allRows)
		})
	}
}
