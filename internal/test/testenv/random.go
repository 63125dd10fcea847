package testenv

import (
	"hash/fnv"
	"math/rand/v2"
	"os"
	"strconv"
	"sync"
	"testing"
	"time"
)

// SeedEnv names the environment variable that sets the seed of Random. By default, each process chooses a new seed.
const SeedEnv = "OUTBOX_CDC_TEST_SEED"

var defaultSeed = rand.Uint64()

// testSources has the source from which each running test seeds its generators.
var testSources sync.Map

// Generator makes random choices. Only one goroutine may use it.
type Generator struct{ *rand.Rand }

// Duration returns a duration that is less than limit.
func (g Generator) Duration(limit time.Duration) time.Duration {
	return time.Duration(g.Int64N(int64(limit)))
}

// Random returns a new generator, and logs the seed. With the same seed, the nth generator of a test makes the same
// choices, regardless of which other tests run. The timing of the servers still varies.
func Random(tb testing.TB) Generator {
	tb.Helper()

	source := sourceOf(tb)

	return Generator{rand.New(rand.NewPCG(source.Uint64(), source.Uint64()))}
}

func sourceOf(tb testing.TB) rand.Source {
	tb.Helper()

	seed := defaultSeed
	if text := os.Getenv(SeedEnv); text != "" {
		var err error
		if seed, err = strconv.ParseUint(text, 10, 64); err != nil {
			tb.Fatalf("%s: %v", SeedEnv, err)
		}
	}

	name := fnv.New64a()
	name.Write([]byte(tb.Name()))

	source, exists := testSources.LoadOrStore(tb, rand.NewPCG(seed, name.Sum64()))
	if !exists {
		// A test that hangs runs no cleanup, so the seed is also logged at once.
		tb.Logf("seed %d", seed)

		tb.Cleanup(func() {
			testSources.Delete(tb)

			if tb.Failed() {
				tb.Logf("repeat it with: %s=%d", SeedEnv, seed)
			}
		})
	}

	return source.(rand.Source) //nolint:forcetypeassert,errcheck // The map has no other values.
}
