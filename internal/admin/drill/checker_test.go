package drill

import "testing"

func TestCheckerFindsLostDuplicateAndReorderedEvents(t *testing.T) {
	tests := map[string]struct {
		stream  []int64
		written int64
		want    Findings
	}{
		"complete":            {[]int64{1, 2, 3}, 3, Findings{}},
		"middle missing":      {[]int64{1, 4}, 4, Findings{Lost: 2}},
		"end missing":         {[]int64{1}, 3, Findings{Lost: 2}},
		"duplicated":          {[]int64{1, 2, 1, 2, 3}, 3, Findings{Duplicates: 2}},
		"late":                {[]int64{1, 3, 2}, 3, Findings{OutOfOrder: 1}},
		"late and duplicated": {[]int64{2, 1, 1}, 3, Findings{Lost: 1, Duplicates: 1, OutOfOrder: 1}},
		"commit in doubt":     {[]int64{1, 2}, 1, Findings{}},
	}

	for name, test := range tests {
		checker := NewChecker()
		addAll(checker, test.stream)

		if got := checker.Findings(test.written); got != test.want {
			t.Errorf("%s: %s, want %s", name, got, test.want)
		}
	}
}

func TestOnlyMissedEventsMayArriveLate(t *testing.T) {
	const (
		lastMissed = 4
		written    = 6
	)

	tests := map[string]struct {
		before []int64
		after  []int64
		want   Findings
	}{
		"repaired":            {[]int64{1, 2}, []int64{5, 3, 4, 6}, Findings{}},
		"partly repaired":     {[]int64{1, 2}, []int64{5, 4, 6}, Findings{Lost: 1}},
		"repaired twice":      {[]int64{1, 2}, []int64{5, 3, 4, 4, 6}, Findings{Duplicates: 1}},
		"repaired in reverse": {[]int64{1, 2}, []int64{5, 4, 3, 6}, Findings{OutOfOrder: 1}},
		"earlier loss":        {[]int64{2}, []int64{5, 1, 3, 4, 6}, Findings{Lost: 1}},
		"later loss":          {[]int64{1, 2}, []int64{6, 3, 4, 5}, Findings{OutOfOrder: 1}},
	}

	for name, test := range tests {
		checker := NewChecker()

		addAll(checker, test.before)
		checker.allowLate(lastMissed)
		addAll(checker, test.after)

		if got := checker.Findings(written); got != test.want {
			t.Errorf("%s: %s, want %s", name, got, test.want)
		}
	}
}

func addAll(checker *Checker, numbers []int64) {
	for _, number := range numbers {
		checker.Add(number)
	}
}
