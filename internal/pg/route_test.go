package pg

import (
	"context"
	"fmt"
	"testing"
)

func TestEachAddressOfAHostIsARoute(t *testing.T) {
	parsed, err := Config{URL: "postgres://db:5432/shop?sslmode=prefer"}.parse()
	if err != nil {
		t.Fatal(err)
	}

	parsed.LookupFunc = func(context.Context, string) ([]string, error) { return []string{"10.0.0.1", "10.0.0.2"}, nil }

	const want = "[db:5432 (10.0.0.1) db:5432 (10.0.0.2)]"
	if got := fmt.Sprint(resolveRoutes(t.Context(), parsed)); got != want {
		t.Errorf("the routes are %s, want %s", got, want)
	}
}
