package app

import (
	"context"
	"slices"
	"time"

	"github.com/outbox-cdc/outbox-cdc/internal/admin/setup"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/rules"
)

// obstaclesTimeout keeps an unresponsive server from delaying the error that is known already.
const obstaclesTimeout = 20 * time.Second

// reportObstacles logs whatever else would keep a forwarder from starting once cause has been fixed, so that it
// does not take one attempt per problem. The findings are in an order in which their fixes can be applied.
func (a *App) reportObstacles(ctx context.Context, cause error, opts StartOptions) {
	ctx, cancel := context.WithTimeout(ctx, obstaclesTimeout)
	defer cancel()

	var failures rules.Findings

	// Before the first setup, what matters is whether a setup would succeed.
	if fault.Is(cause, fault.CodeNotSetUp) {
		if plan, _ := a.withPlanner(ctx, setup.Options{}, planOnly); plan != nil {
			failures = plan.EarlierFailures()

			if err := plan.Fault(); err != nil {
				failures.AddError(err)
			}
		}

		// The forwarder's logins need not be allowed to run setup. The hint of cause says who should run it.
		failures = slices.DeleteFunc(failures, func(f rules.Finding) bool {
			return f.Code == fault.CodeServerPrivileges || f.Code == fault.CodeNATSPermission
		})
	} else {
		findings, _ := a.Check(ctx, opts.AcceptNewCluster) // They are empty after an error.
		failures = slices.DeleteFunc(findings.Failures(), func(f rules.Finding) bool { return !preventsStart(f, opts) })
	}

	// The caller reports the cause afterwards.
	if last := len(failures) - 1; last >= 0 && fault.Is(cause, failures[last].Code) {
		failures = failures[:last]
	}

	a.logObstacles(failures)
}

// preventsStart reports whether a failure of check applies to a forwarder with these options. Check
// assumes the options of the last leader, which may have been different.
func preventsStart(failure rules.Finding, opts StartOptions) bool {
	switch failure.Code {
	case fault.CodeStandbyMissing, fault.CodeAppendFunction, fault.CodeTwoPrimaries:
		return false
	case fault.CodeStandbyPrivileges:
		return !opts.DisableStandbyWait
	case fault.CodeStandbyMatchesForwarder:
		return opts.DisableStandbyWait
	default:
		return true
	}
}

func (a *App) logObstacles(failures rules.Findings) {
	for _, finding := range failures {
		a.cfg.Log.Error("cannot start", "finding", finding.Message, "hint", finding.Fix, "code", finding.Code)
	}
}
