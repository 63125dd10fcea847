//go:build deploy

package deploy

import (
	"encoding/json"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"testing"

	"github.com/outbox-cdc/outbox-cdc/internal/devstack"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

// panel has the parts of a Grafana panel that decide what it shows.
type panel struct {
	Type        string
	Title       string
	FieldConfig struct {
		Defaults struct {
			Mappings   []mapping
			Thresholds struct {
				Steps []struct {
					Color string
					Value float64
				}
			}
		}
	}
	Targets []struct {
		Expr    string
		Instant bool
	}
}

type mapping struct {
	Options struct {
		Match  string
		Result struct{ Color string }
	}
}

func (p panel) isTile() bool { return p.Type == "stat" }

// isVerdict reports whether this is the one tile that shows names, and always has data.
func (p panel) isVerdict() bool { return p.Title == "Verdict" }

// colorOf returns the color of the last threshold that a value reaches.
func (p panel) colorOf(value float64) (color string) {
	for i, step := range p.FieldConfig.Defaults.Thresholds.Steps {
		if i == 0 || value >= step.Value {
			color = step.Color
		}
	}

	return color
}

func readPanels(t *testing.T) []panel {
	t.Helper()

	var dashboard struct{ Panels []panel }
	must(t, json.Unmarshal([]byte(readFile(t, "deploy/grafana/outbox-cdc.json")), &dashboard))

	if !slices.ContainsFunc(dashboard.Panels, panel.isVerdict) {
		t.Fatal("the dashboard has no verdict")
	}

	return dashboard.Panels
}

func TestTilesAreGrayWithoutCurrentData(t *testing.T) {
	t.Parallel()

	isGrayWithoutData := func(m mapping) bool { return m.Options.Match == "null+nan" && m.Options.Result.Color == "gray" }

	for _, p := range readPanels(t) {
		if !p.isTile() {
			continue
		}

		for _, target := range p.Targets {
			if !target.Instant {
				t.Errorf("%s has a range query, so it would keep showing an old value", p.Title)
			}
		}

		if !p.isVerdict() && !slices.ContainsFunc(p.FieldConfig.Defaults.Mappings, isGrayWithoutData) {
			t.Errorf("%s does not map null+nan to gray", p.Title)
		}
	}
}

func TestDashboardFollowsTheForwardersToTheirEnd(t *testing.T) {
	t.Parallel()

	// Through the proxy, the same forwarder poses as a second outbox.
	f := startForwarder(t)
	staging := testenv.NewProxy(t, f.address)
	d := dashboard{prometheus: startPrometheus(t, f.address, staging.Address(), startConsumer(t, f)), panels: readPanels(t)}

	d.waitVerdicts("production", "green delivering")
	d.waitVerdicts("staging", "green delivering")
	d.waitVerdicts("never-scraped", "red no leader")

	// A healthy outbox does not hide one that has stopped.
	staging.Cut()
	d.waitVerdicts(allNamespaces, "green delivering", "red no leader")
	d.waitVerdicts("production", "green delivering")

	// Every query has data, including that for the first dead letter of a reason.
	testenv.Exec(t, f.databaseURL, appendPoisonSQL, appendEventSQL)
	for _, p := range d.panels {
		d.waitData(p, true)
	}

	d.waitVerdicts("production", "orange dead-letters")

	must(t, f.postgres.Stop(t.Context(), devstack.StopImmediate))
	d.waitVerdicts("production", "red postgres-unreachable")

	f.Kill()
	d.waitVerdicts(allNamespaces, "red no leader")

	for _, p := range d.panels {
		if p.isTile() && !p.isVerdict() {
			d.waitData(p, false)
		}
	}
}

const allNamespaces = ".*"

// dashboard sends the queries of the panels to Prometheus, as Grafana would.
type dashboard struct {
	prometheus
	panels []panel
}

// substitute replaces Grafana's variables. The interval outlasts the test, so that a tile cannot pass
// because its rate has expired.
func substitute(expr, namespace string) string {
	variables := strings.NewReplacer("$job", ".*", "$outbox", ".*", "$consumer", ".*", "$namespace", namespace, "$__rate_interval", "30m")

	return variables.Replace(expr)
}

// waitVerdicts waits until the verdict tile shows these colors and names, which are in alphabetical order.
func (d dashboard) waitVerdicts(namespace string, want ...string) {
	d.t.Helper()

	tile := d.panels[slices.IndexFunc(d.panels, panel.isVerdict)]

	testenv.Eventually(d.t, timeout, func() error {
		samples, err := d.query(substitute(tile.Targets[0].Expr, namespace))
		if err != nil {
			return err
		}

		var got []string
		for _, s := range samples {
			value, err := strconv.ParseFloat(fmt.Sprint(s.Value[1]), 64)
			if err != nil {
				return err
			}

			got = append(got, tile.colorOf(value)+" "+s.Labels["verdict"])
		}
		slices.Sort(got)

		if !slices.Equal(got, want) {
			return fmt.Errorf("the verdicts in the namespace %s are %q, want %q", namespace, got, want)
		}

		return nil
	})
}

// waitData waits until each query of a panel has data, or until it has none.
func (d dashboard) waitData(p panel, want bool) {
	d.t.Helper()

	for _, target := range p.Targets {
		testenv.Eventually(d.t, timeout, func() error {
			samples, err := d.query(substitute(target.Expr, allNamespaces))
			if err != nil {
				return fmt.Errorf("%s: %w", p.Title, err)
			}

			if hasData := len(samples) > 0; hasData != want {
				return fmt.Errorf("%s: %s returns %v", p.Title, target.Expr, samples)
			}

			return nil
		})
	}
}
