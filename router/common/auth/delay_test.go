package auth

import (
	"context"
	"fmt"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"
)

const failingHost = "[2001:db8::1]:1"

// guardWithFailures returns a guard with the users alice and bob, at which bob is failing from failingHost.
func guardWithFailures(t *testing.T) *Guard {
	g := guardWith(t, Config{Required: true}, func(s *State) {
		s.Users["alice"] = &User{}
		s.Users["bob"] = &User{}
	})
	for range allowedFailures + 1 {
		attempt(t.Context(), g, failingHost, "bob", ErrCredentials)
	}
	return g
}

// attempt runs a login whose check has the given result.
func attempt(ctx context.Context, g *Guard, remote, user string, result error) (time.Duration, error) {
	start := time.Now()
	l := g.LoginContext(ctx, ViaAMQP, remote)
	l.begin(user)
	err := l.Finish(result)
	return time.Since(start), err
}

func TestG15FailingSourceIsDelayedEqually(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		g := guardWithFailures(t)
		expect := func(remote string, result error, want time.Duration) {
			t.Helper()
			if took, err := attempt(t.Context(), g, remote, "bob", result); err != result || took != want {
				t.Errorf("got %v after %v, want %v after %v", err, took, result, want)
			}
		}
		expect(failingHost, nil, answerDelay)
		expect(failingHost, ErrCredentials, answerDelay)
		expect("[2001:db8::2]:1", nil, answerDelay)
		expect("[2001:db8:1::1]:1", nil, 0)
		time.Sleep(failingPeriod)
		expect(failingHost, nil, 0)
	})
}

func TestG15FailuresLockNoOneOut(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		g := guardWithFailures(t)
		var flood sync.WaitGroup
		defer flood.Wait()
		for i := range 2 * maxDelayed {
			flood.Go(func() { attempt(t.Context(), g, failingHost, "bob", ErrCredentials) })
			flood.Go(func() { attempt(t.Context(), g, failingHost, fmt.Sprint("invented", i), ErrCredentials) })
		}
		synctest.Wait()
		if took, err := attempt(t.Context(), g, failingHost, "alice", nil); err != nil || took > 2*answerDelay {
			t.Errorf("alice's login: %v after %v", err, took)
		}
	})
}

// A right guess that finds the waiting list full is not revealed, even if its exchange began before the first failure.
func TestRightGuessIsNotRevealedWhenTheWaitingListIsFull(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		g := guardWith(t, Config{}, func(s *State) { s.Users["bob"] = &User{} })
		right := g.Login(ViaAMQP, failingHost)
		right.begin("bob")
		var flood sync.WaitGroup
		defer flood.Wait()
		for range 2 * maxDelayed {
			flood.Go(func() { attempt(t.Context(), g, failingHost, "bob", ErrCredentials) })
		}
		synctest.Wait()
		if err := right.Finish(nil); err != ErrBusy {
			t.Errorf("got %v, want ErrBusy", err)
		}
	})
}

func TestG15HangingUpFreesNoSlot(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		g := guardWithFailures(t)
		gone, hangUp := context.WithCancel(t.Context())
		hangUp()
		for range delaySlots {
			if _, err := attempt(gone, g, failingHost, "bob", nil); err != ErrBusy {
				t.Errorf("a client that does not wait got %v, want ErrBusy", err)
			}
		}
		if took, _ := attempt(t.Context(), g, failingHost, "bob", nil); took != 2*answerDelay {
			t.Errorf("the next login took %v, want two delays", took)
		}
	})
}

func TestG15FailingSourcesAreBounded(t *testing.T) {
	var table failureTable
	for i := range maxSources + 10 {
		table.observe(Source(fmt.Sprintf("10.0.%d.%d:1", i/256, i%256)), "bob", true)
	}
	if len(table.sources) != maxSources {
		t.Errorf("the table has %d sources, want %d", len(table.sources), maxSources)
	}
}

func TestG15SourceIsDelayedOnlyIfManyNamesFail(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		g := guardWithFailures(t)
		for i := range allowedNames {
			if took, err := attempt(t.Context(), g, failingHost, "alice", nil); err != nil || took != 0 {
				t.Fatalf("beside %d names that fail: %v after %v", i+1, err, took)
			}
			attempt(t.Context(), g, failingHost, fmt.Sprint("invented", i), ErrCredentials)
		}
		for _, want := range []time.Duration{answerDelay, 0} {
			if took, err := attempt(t.Context(), g, failingHost, "alice", nil); err != nil || took != want {
				t.Errorf("got %v after %v, want a login after %v", err, took, want)
			}
			time.Sleep(failingPeriod)
		}
	})
}

func TestG13ParallelGuessesStaySlow(t *testing.T) {
	const seconds = 30
	for _, names := range []int{1, allowedNames, 200} {
		synctest.Test(t, func(t *testing.T) {
			g := guardWith(t, Config{}, func(*State) {})
			ctx, cancel := context.WithTimeout(t.Context(), seconds*time.Second)
			defer cancel()
			var answers atomic.Int64
			var guessers sync.WaitGroup
			for i := range 200 {
				guessers.Go(func() {
					for ctx.Err() == nil {
						if _, err := attempt(ctx, g, failingHost, fmt.Sprint(i%names), ErrCredentials); err == ErrCredentials {
							answers.Add(1)
						}
					}
				})
			}
			guessers.Wait()
			allowance := min(names, allowedNames) * (allowedFailures + 1 + seconds)
			if got, want := int(answers.Load()), allowance+16*seconds; got > want {
				t.Errorf("%d names: %d guesses were answered, want at most %d", names, got, want)
			}
		})
	}
}
