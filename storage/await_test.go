package storage_test

import (
	"testing"

	"github.com/posthouse/posthouse/storage"
)

const waitTimeout = storage.WaitTimeout

func until(t testing.TB, what string, ok func() bool) {
	t.Helper()
	storage.Until(t, what, ok)
}

func await[T any](t testing.TB, what string, ch <-chan T) T {
	t.Helper()
	return storage.Await(t, what, ch)
}
