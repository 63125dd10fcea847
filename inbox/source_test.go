package inbox

import "testing"

func TestWidenedFilterDoesNotStopTheNextStart(t *testing.T) {
	t.Parallel()

	for name, suffix := range map[string]string{"tail wildcard": ".>", "token wildcards": ".*.*", "no filter": ""} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()

			f := newFixture(t)
			if suffix != "" {
				f.sourceConfig.FilterSubject = f.stream + suffix
			}
			f.publishRange(1, 3)

			r := f.run(writeEffect, Config{Subjects: []string{f.stream + ".former.*"}})
			waitUntil(t, "Run has started or failed", func() bool { return len(r.done) > 0 || r.countLogged("handling events") > 0 })
			if len(r.done) > 0 {
				t.Fatalf("Run: %v", r.wait())
			}

			f.expectOnce(3)
		})
	}
}

func TestNarrowerFilterIsRejected(t *testing.T) {
	t.Parallel()

	f := newFixture(t)
	f.sourceConfig.FilterSubject = f.stream + ".*"

	r := f.run(writeEffect, Config{Subjects: []string{f.stream + ".>"}})
	expectInvalidConfig(t, r.wait(), "filter subjects")
}
