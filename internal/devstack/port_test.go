package devstack

import "testing"

func TestNoPortIsGivenOutTwice(t *testing.T) {
	seen := map[int]bool{}
	for range 600 { // so many random ports almost always have two that are equal
		port, err := FreePort(t.Context())
		if err != nil || seen[port] {
			t.Fatalf("port %d: %v", port, err)
		}
		seen[port] = true
	}
}
