package definition

import (
	"regexp"
	"testing"
)

func TestRefusedSourceGetsExamplesThatWork(t *testing.T) {
	_, err := ParseSource("https://example.com/orders")
	if err == nil {
		t.Fatal("a source with slashes is accepted")
	}

	examples := regexp.MustCompile(`such as ([^ ,]+)`).FindAllStringSubmatch(err.Error(), -1)
	if len(examples) == 0 {
		t.Fatalf("the error has no example: %v", err)
	}

	for _, example := range examples {
		if _, err := ParseSource(example[1]); err != nil {
			t.Errorf("the example %s is refused", example[1])
		}
	}
}
