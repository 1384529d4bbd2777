// Package testenv gives tests their seeds, sizes and free ports.
//
// Two environment variables select which tests run and how they are seeded. With neither set, tests are short and use
// fixed seeds. `.ci/run soak` sets both.
package testenv

import (
	"fmt"
	"iter"
	"math/rand/v2"
	"os"
	"strconv"
	"testing"
)

const (
	// SoakEnv enables the soak tests when it is set to 1.
	SoakEnv = "POSTHOUSE_TEST_SOAK"
	// SeedEnv is the first seed of every randomized test, as a decimal number. The default is 1.
	SeedEnv = "POSTHOUSE_TEST_SEED"
)

// Soak reports whether the soak tests and test cases are enabled. It panics if SoakEnv is not a boolean.
func Soak() bool {
	text := os.Getenv(SoakEnv)
	soak, err := strconv.ParseBool(text)
	if err != nil && text != "" {
		panic(fmt.Sprintf("%s=%q: want 1 or 0", SoakEnv, text))
	}
	return soak
}

// SoakOnly skips the test unless the soak tests are enabled. `.ci/run` accepts no skips other than SoakOnly and Slow.
func SoakOnly(t testing.TB) {
	t.Helper()
	if !Soak() {
		t.Skip("soak test: set " + SoakEnv + "=1 to run it")
	}
}

// Slow skips the test under `go test -short`. Call it at the start of a test that computes for more than about a second, or that
// the race detector slows down to several seconds. The gate runs such tests, but not under the race detector.
func Slow(t testing.TB) {
	t.Helper()
	if testing.Short() {
		t.Skip("slow test: omit -short to run it")
	}
}

// Size returns the size of a workload: short by default, and soak when the soak tests are enabled.
func Size[T any](short, soak T) T {
	if Soak() {
		return soak
	}
	return short
}

// Seed returns the first seed. It panics if SeedEnv is not a number.
func Seed() uint64 {
	text := os.Getenv(SeedEnv)
	if text == "" {
		return 1
	}
	seed, err := strconv.ParseUint(text, 10, 64)
	if err != nil {
		panic(fmt.Sprintf("%s=%q: want a non-negative decimal number", SeedEnv, text))
	}
	return seed
}

// Seeds yields n consecutive seeds, starting at Seed. To replay one of them, set SeedEnv to it.
func Seeds(n int) iter.Seq[uint64] {
	return func(yield func(uint64) bool) {
		first := Seed()
		for i := range uint64(n) {
			if !yield(first + i) {
				return
			}
		}
	}
}

// Rand returns a generator seeded with Seed. It is not safe for concurrent use: give each goroutine its own stream
// number, which selects an independent sequence.
func Rand(stream uint64) *rand.Rand { return rand.New(rand.NewPCG(Seed(), stream)) }
