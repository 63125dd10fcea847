package receipt

import (
	"hash/maphash"
	"iter"
	"slices"
)

// IDs yields event IDs in pages of bounded size. No query is open while the caller handles a page,
// so it may use the same connection. An error ends the sequence.
type IDs = iter.Seq2[[]string, error]

// Listed returns the given IDs as a single page.
func Listed(ids []string) IDs {
	return func(yield func([]string, error) bool) { yield(ids, nil) }
}

// concat yields the pages of each sequence in turn.
func concat(sequences ...IDs) IDs {
	return func(yield func([]string, error) bool) {
		for _, sequence := range sequences {
			for page, err := range sequence {
				if !yield(page, err) || err != nil {
					return
				}
			}
		}
	}
}

// maxSetSize limits a set from [Sets] to about 16 MiB.
const maxSetSize = 2 << 20

var idSeed = maphash.MakeSeed()

// IDSet is a set of event IDs that takes 8 bytes for each. It keeps only their hashes, under a random
// seed: among two million IDs, another is taken for a member with a probability of 1 in 10^13. The
// zero value is empty. It is not safe for concurrent use.
type IDSet struct {
	hashes   []uint64
	isSorted bool
}

// Add adds IDs to the set.
func (s *IDSet) Add(ids ...string) {
	for _, id := range ids {
		s.hashes = append(s.hashes, maphash.String(idSeed, NormalizeID(id)))
	}

	s.isSorted = false
}

// Contains reports whether the ID has been added. The first call after Add sorts the set.
func (s *IDSet) Contains(id string) bool {
	if !s.isSorted {
		slices.Sort(s.hashes)
		s.isSorted = true
	}

	_, found := slices.BinarySearch(s.hashes, maphash.String(idSeed, NormalizeID(id)))

	return found
}

// IsEmpty reports whether nothing has been added.
func (s *IDSet) IsEmpty() bool {
	return len(s.hashes) == 0
}

// Sets collects IDs into one or more sets of bounded size. Each is valid until the next is yielded.
func Sets(ids IDs) iter.Seq2[*IDSet, error] {
	return func(yield func(*IDSet, error) bool) {
		set := new(IDSet)

		for page, err := range ids {
			if err != nil {
				yield(nil, err)
				return
			}

			if len(set.hashes)+len(page) > maxSetSize {
				if !yield(set, nil) {
					return
				}

				set.hashes = set.hashes[:0]
			}

			set.Add(page...)
		}

		yield(set, nil)
	}
}
