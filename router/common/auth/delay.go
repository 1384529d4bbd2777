package auth

import (
	"hash/maphash"
	"net/netip"
	"slices"
	"sync"
	"time"

	"github.com/posthouse/posthouse/router/common/account"
)

// Failed logins lock no one out, because many clients may share the address of a NAT or a load balancer. Instead, each
// login under a name that is failing at its source must hold one of the source's few slots for answerDelay before it is
// answered. Logins under other names do so only if the source fails under many names.
//
//   - Whether and how long a login waits never depends on its own result. Otherwise a guesser could take a late answer
//     for a wrong password, and would not have to wait for it. API tokens are the exception: a wrong one names no user,
//     so it delays no valid one. Tokens are random and too long to guess.
//   - A slot stays taken for the whole delay, even if the client hangs up.
//   - Users take turns, so the failures of one user cost another at most one turn.
const (
	// A name may fail allowedFailures times at a source, and then once per failureInterval. Beyond that it is failing,
	// until it has kept to this allowance for failingPeriod.
	allowedFailures = 10
	failureInterval = time.Second
	failingPeriod   = allowedFailures * failureInterval
	// allowedNames is how many names may fail at a source within failingPeriod. Beyond that, every name is failing there.
	allowedNames = 10

	answerDelay = 250 * time.Millisecond
	delaySlots  = 4
	// maxDelayed is the length of a source's waiting list.
	maxDelayed = 128

	maxSources = 10_000
)

// Source returns what counts as one origin of connections: the IPv4 address of remote, which is "host:port", or its
// IPv6 /64, because one host usually has all of that. It is the zero Prefix if remote is not an IP address and port.
func Source(remote string) netip.Prefix {
	address, _ := netip.ParseAddrPort(remote)
	ip := address.Addr().Unmap()
	source, _ := ip.Prefix(min(ip.BitLen(), 64))
	return source
}

// failureTable holds the sources from which logins have failed.
type failureTable struct {
	mu      sync.Mutex
	sources map[netip.Prefix]*sourceFailures
}

type sourceFailures struct {
	names        []nameFailures // at most allowedNames
	failingUntil time.Time      // for every name
	slots        account.Slots
}

// nameFailures is kept for any name that a client claims, so that delays do not reveal which users exist.
type nameFailures struct {
	name         uint64 // a hash, because the client chooses the length
	lastFailure  time.Time
	debt         time.Duration // from lastFailure until the allowance is whole again
	failingUntil time.Time
}

var nameSeed = maphash.MakeSeed()

func (s *sourceFailures) find(name uint64) int {
	return slices.IndexFunc(s.names, func(n nameFailures) bool { return n.name == name })
}

func (s *sourceFailures) isFailing(name uint64, now time.Time) bool {
	if i := s.find(name); i >= 0 && now.Before(s.names[i].failingUntil) {
		return true
	}
	return now.Before(s.failingUntil)
}

func (s *sourceFailures) countFailure(name uint64, now time.Time) {
	s.names = slices.DeleteFunc(s.names, func(n nameFailures) bool { return now.Sub(n.lastFailure) >= failingPeriod })
	if s.find(name) < 0 {
		if len(s.names) == allowedNames {
			s.failingUntil = now.Add(failingPeriod)
			return
		}
		s.names = append(s.names, nameFailures{name: name, lastFailure: now})
	}
	n := &s.names[s.find(name)]
	n.debt = max(n.debt-now.Sub(n.lastFailure), 0) + failureInterval
	n.lastFailure = now
	if n.debt > failingPeriod {
		n.debt = failingPeriod
		n.failingUntil = now.Add(failingPeriod)
	}
}

// observe counts a failure if failed is set. It returns the source's slots if the user was failing there before, and
// otherwise nil. The two happen in one step, so that guesses gain nothing by running in parallel.
func (t *failureTable) observe(source netip.Prefix, user string, failed bool) (slots *account.Slots) {
	name := maphash.String(nameSeed, user)
	t.mu.Lock()
	defer t.mu.Unlock()
	now := time.Now()
	s := t.sources[source]
	if s != nil && s.isFailing(name, now) {
		slots = &s.slots
	}
	if !failed {
		return slots
	}
	if s == nil {
		s = t.addLocked(source)
	}
	s.countFailure(name, now)
	return slots
}

// addLocked adds a source. A full table forgets an arbitrary one, which only gains a new allowance.
func (t *failureTable) addLocked(source netip.Prefix) *sourceFailures {
	if t.sources == nil {
		t.sources = map[netip.Prefix]*sourceFailures{}
	}
	for other := range t.sources {
		if len(t.sources) < maxSources {
			break
		}
		delete(t.sources, other)
	}
	s := &sourceFailures{slots: account.Slots{Count: delaySlots, MaxWaiting: maxDelayed}}
	t.sources[source] = s
	return s
}

// delay counts a failure if failed is set, and waits if the name is failing at the source. A login waits at most once.
func (l *Login) delay(failed bool) error {
	slots := l.guard.failures.observe(Source(l.actor.Remote), l.actor.User, failed)
	if slots == nil || l.delayed {
		return nil
	}
	l.delayed = true
	release, err := slots.Acquire(l.ctx, l.knownName())
	if err == nil {
		time.AfterFunc(answerDelay, release)
	} else {
		err = ErrBusy
	}
	// A refusal is delayed too, which slows a client that retries at once.
	select {
	case <-time.After(answerDelay):
		return err
	case <-l.ctx.Done():
		return ErrBusy
	}
}

// knownName returns the name under which the login takes turns. All unknown users share the empty name, or a client
// could get any number of turns by inventing names.
func (l *Login) knownName() string {
	if l.user == nil {
		return ""
	}
	return l.actor.User
}
