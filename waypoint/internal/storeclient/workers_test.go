package storeclient

import (
	"slices"
	"testing"
)

func TestG15WaitingJobsRunInOrderUnlessWithdrawn(t *testing.T) {
	var goroutines []func()
	workers := newUserWorkers(1, func(f func()) bool {
		goroutines = append(goroutines, f)
		return true
	})
	var ran []string
	withdraw := map[string]func() bool{}
	for _, name := range []string{"a", "b", "c", "d"} {
		withdraw[name], _ = workers.add("bob", func() { ran = append(ran, name) })
	}
	if len(goroutines) != 1 || !withdraw["c"]() {
		t.Fatalf("%d goroutines; want one, and c waiting", len(goroutines))
	}
	goroutines[0]()
	if !slices.Equal(ran, []string{"a", "b", "d"}) {
		t.Errorf("ran %v, want a, b and d", ran)
	}
	if withdraw["b"]() {
		t.Error("withdrew a job that has run")
	}
}
