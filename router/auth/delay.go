package auth

import (
	"context"
	"net/netip"
	"sync"
	"time"

	"golang.org/x/time/rate"

	"github.com/posthouse/posthouse/router/account"
)

// Failed logins lock no one out, because many clients may share the address of a NAT or a load balancer. Instead, each
// login from a failing source must hold one of the source's few slots for answerDelay before it is answered.
//
//   - Whether and how long a login waits never depends on its own result. Otherwise a guesser could take a late answer
//     for a wrong password, and would not have to wait for it.
//   - A slot stays taken for the whole delay, even if the client hangs up.
//   - Users take turns, so the failures of one user cost another at most one turn.
const (
	// A source that exceeds this allowance is failing, until it has kept to it for failingPeriod.
	allowedFailures          = 10
	allowedFailuresPerSecond = 1
	failingPeriod            = 10 * time.Second

	answerDelay = 250 * time.Millisecond
	delaySlots  = 4
	// maxDelayed is the length of a source's waiting list. It empties within maxLoginWait.
	maxDelayed = 128
	// maxLoginWait leaves time to answer within the 10 s of an AMQP handshake.
	maxLoginWait = 9 * time.Second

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
	allowance    *rate.Limiter
	failingUntil time.Time
	slots        account.Slots
}

// observe counts a failure if failed is set. It returns the source's slots if it was failing before, and otherwise nil.
// The two happen in one step, so that guesses gain nothing by running in parallel.
func (t *failureTable) observe(source netip.Prefix, failed bool) (slots *account.Slots) {
	t.mu.Lock()
	defer t.mu.Unlock()
	now := time.Now()
	s := t.sources[source]
	if s != nil && now.Before(s.failingUntil) {
		slots = &s.slots
	}
	if !failed {
		return slots
	}
	if s == nil {
		s = t.addLocked(source)
	}
	if !s.allowance.AllowN(now, 1) {
		s.failingUntil = now.Add(failingPeriod)
	}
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
	s := &sourceFailures{
		allowance: rate.NewLimiter(allowedFailuresPerSecond, allowedFailures),
		slots:     account.Slots{Count: delaySlots, MaxWaiting: maxDelayed},
	}
	t.sources[source] = s
	return s
}

// delay counts a failure if failed is set, and waits if the source is failing. A login waits at most once.
func (l *Login) delay(failed bool) error {
	slots := l.guard.failures.observe(Source(l.actor.Remote), failed)
	if slots == nil || l.delayed {
		return nil
	}
	l.delayed = true
	release, err := l.acquire(slots, l.knownName())
	if err == nil {
		time.AfterFunc(answerDelay, release)
	}
	// A refusal is delayed too, which slows a client that retries at once.
	select {
	case <-time.After(answerDelay):
		return err
	case <-l.ctx.Done():
		return ErrBusy
	}
}

// acquire waits for a slot, or returns ErrBusy.
func (l *Login) acquire(slots *account.Slots, name string) (release func(), err error) {
	ctx, cancel := context.WithTimeout(l.ctx, maxLoginWait)
	defer cancel()
	if release, err = slots.Acquire(ctx, name); err != nil {
		return nil, ErrBusy
	}
	return release, nil
}

// knownName returns the name under which the login takes turns. All unknown users share the empty name, or a client
// could get any number of turns by inventing names.
func (l *Login) knownName() string {
	if l.user == nil {
		return ""
	}
	return l.actor.User
}
