package devstack

import "testing"

func TestNoPortIsReturnedTwice(t *testing.T) {
	seen := map[int]bool{}

	// Without reservations, 600 random ports would almost certainly collide.
	for range 600 {
		port, err := FreePort(t.Context())
		if err != nil {
			t.Fatal(err)
		}
		if seen[port] {
			t.Fatalf("port %d was returned twice", port)
		}

		seen[port] = true
	}
}
