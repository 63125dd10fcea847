package testenv

import "testing"

func TestSeedRepeatsTheChoicesOfATest(t *testing.T) {
	// draw acts like a new run of this test that has two generators.
	draw := func(seed string) [2]uint64 {
		t.Setenv(SeedEnv, seed)
		testSources.Delete(t)

		return [2]uint64{Random(t).Uint64(), Random(t).Uint64()}
	}

	first := draw("1")
	if first[0] == first[1] {
		t.Error("two generators of one test make the same choices")
	}
	if again := draw("1"); again != first {
		t.Errorf("the same seed gives %v and then %v", first, again)
	}
	if other := draw("2"); other == first {
		t.Error("another seed gives the same choices")
	}
}
