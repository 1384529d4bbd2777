package auth

import (
	"hash/maphash"
	"net/netip"
	"slices"
	"sync"
	"time"

	"github.com/posthouse/posthouse/router/common/account"
)

// Failed logins are throttled to slow down password guessing. There is no lockout, because many clients may share the address of
// a NAT or a load balancer.
//
// Failures are counted per source (the client's IPv4 address or IPv6 /64) and user name. A name that exceeds its allowance of
// failures is "failing" at that source. Each source has a semaphore with delaySlots slots. A login under a failing name must hold
// a slot for answerDelay before the client gets the result. Logins under other names are delayed only if more than allowedNames
// names have failed at the source.
//
// For example, after 11 wrong passwords for alice within a second, alice is failing at that source for 10 s. The source's 4
// slots, each held for 250 ms, then allow at most 16 guesses per second. Logins of bob, and logins of alice from other sources,
// are not delayed.
//
//   - Whether and how long a login waits never depends on the result of that login. Otherwise an attacker could infer from a late
//     answer that the password is wrong, and would not have to wait for the answer.
//   - API tokens are the exception. A wrong token identifies no user, so its failure counts against the empty name, and valid
//     tokens are not delayed. That is safe because tokens are random and too long to guess.
//   - A slot stays taken for the whole delay, even if the client disconnects.
//   - The slots serve user names round-robin, so a name's next login waits behind at most one login of each other name.
const (
	// A name may fail allowedFailures times in a burst at a source, and then once per failureInterval. Each failure beyond that
	// marks the name as failing for the next failingPeriod.
	allowedFailures = 10
	failureInterval = time.Second
	failingPeriod   = allowedFailures * failureInterval
	// allowedNames is how many different names may have a failed login at a source within failingPeriod. Beyond that, every name
	// counts as failing at that source.
	allowedNames = 10

	answerDelay = 250 * time.Millisecond
	delaySlots  = 4
	// maxDelayed is the most logins from one source that may wait for a slot.
	maxDelayed = 128

	maxSources = 10_000
)

// Source returns the network prefix that counts as a single origin of connections. remote is "host:port". The source is the whole
// address for IPv4, and the /64 for IPv6, because one host usually owns a whole /64. Source returns the zero Prefix if remote is
// not an IP address and port.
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
	failingUntil time.Time      // until this time, every name counts as failing
	slots        account.Slots
}

// nameFailures tracks the failures of one name at one source. Every name that a client claims is tracked, even an unknown name,
// so that delays do not reveal which users exist.
type nameFailures struct {
	name         uint64 // a hash of the name, because a client could send a very long name
	lastFailure  time.Time
	debt         time.Duration // how long after lastFailure the name regains its full allowance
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

// observe checks whether a login must be delayed, and then counts the login if it has failed. The result is the source's slots to
// wait for, or nil if the user name was not yet failing there. The check and the count are atomic, so that an attacker gains
// nothing by guessing in parallel.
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

// addLocked adds a source. If the table is full, an arbitrary source is evicted, which merely resets that source's allowance.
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

// delay throttles password guessing. If the user name is already failing at the client's source, the login takes a slot and waits
// for answerDelay, but only once per login. A failed login is also counted. delay returns ErrBusy if the login gets no slot, or
// if l.ctx ends.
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
	// Wait even if the login got no slot, to slow down a client that retries immediately after ErrBusy.
	select {
	case <-time.After(answerDelay):
		return err
	case <-l.ctx.Done():
		return ErrBusy
	}
}

// knownName returns the login's user name, or "" if there is no such user. The login waits for slots under this name. Slots are
// granted round-robin by name, so unknown users must share one name, or a client could get extra turns by inventing names.
func (l *Login) knownName() string {
	if l.user == nil {
		return ""
	}
	return l.actor.User
}
