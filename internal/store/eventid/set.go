package eventid

import (
	"hash/maphash"
	"slices"
)

var idSeed = maphash.MakeSeed()

// Set is a set of event IDs that takes 8 bytes for each. It keeps only their hashes, under a random
// seed: among two million IDs, another is taken for a member with a probability of 1 in 10^13. The
// zero value is empty. It is not safe for concurrent use.
type Set struct {
	hashes   []uint64
	isSorted bool
}

// Add adds IDs to the set.
func (s *Set) Add(ids ...string) {
	for _, id := range ids {
		s.hashes = append(s.hashes, maphash.String(idSeed, Normalize(id)))
	}

	s.isSorted = false
}

// Contains reports whether the ID has been added. The first call after Add sorts the set.
func (s *Set) Contains(id string) bool {
	if !s.isSorted {
		slices.Sort(s.hashes)
		s.isSorted = true
	}

	_, found := slices.BinarySearch(s.hashes, maphash.String(idSeed, Normalize(id)))

	return found
}
