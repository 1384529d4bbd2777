package forwardtest

import (
	"slices"
	"sync"
	"testing"
	"testing/synctest"
)

// Equal fails and ends the test unless got equals want.
func Equal[T comparable](t *testing.T, what string, got, want T) {
	t.Helper()
	if got != want {
		t.Fatalf("%s: got %v, want %v", what, got, want)
	}
}

func equalLists[T comparable](t *testing.T, what string, got, want []T) {
	t.Helper()
	if !slices.Equal(got, want) {
		t.Fatalf("%s %v, want %v", what, got, want)
	}
}

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// events collects events from any goroutine, for the test to read.
type events[T any] struct {
	mu  sync.Mutex
	all []T
}

func (e *events[T]) add(event T) {
	e.mu.Lock()
	defer e.mu.Unlock()
	e.all = append(e.all, event)
}

// take waits until all goroutines are idle, and returns the events since the last call.
func (e *events[T]) take() []T {
	synctest.Wait()
	e.mu.Lock()
	defer e.mu.Unlock()
	all := e.all
	e.all = nil
	return all
}
