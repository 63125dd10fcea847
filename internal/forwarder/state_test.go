package forwarder

import (
	"log/slog"
	"strings"
	"testing"

	"github.com/outbox-cdc/outbox-cdc/internal/fault"
)

func TestFailureIsLoggedAgainForANewCode(t *testing.T) {
	var log strings.Builder
	tracker := newStatusTracker(slog.New(slog.NewJSONHandler(&log, nil)))

	for _, step := range []struct {
		code      fault.Code
		hint      string
		wantLines int
	}{
		{fault.CodeSlotMissing, "first", 1},
		{fault.CodeSlotMissing, "second", 1},
		{fault.CodeGap, "second", 2},
	} {
		tracker.enterFailure(fault.NewOperator(step.code, "failure", step.hint, nil))

		if lines := strings.Count(log.String(), `"state":"failed"`); lines != step.wantLines {
			t.Fatalf("after %+v, the log is:\n%s", step, &log)
		}
		if hint := tracker.snapshot().Fault.Hint; hint != step.hint {
			t.Fatalf("after %+v, the status has the hint %q", step, hint)
		}
	}
}
