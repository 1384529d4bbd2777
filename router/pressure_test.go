package router

import (
	"bytes"
	"net"
	"sync"
	"testing"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/store"
)

// link gives the only publisher of a router.

// has waits until the router's only publisher has so much credit, with nothing on its way.
func has(t *testing.T, r *Router, credit uint32) {
	t.Helper()
	eventually(t, "the credit is right", func() bool {
		p := anyPublisher(r)
		return p.Link != nil && p.Link.Credit() == credit
	})
}

// TestG10PublishersLoseCreditBeforeTheyAreRefused: with little room a publisher's window shrinks as it is used, with none it hears one
// refusal and gets nothing more, and with room again it has what it had.
func TestG10PublishersLoseCreditBeforeTheyAreRefused(t *testing.T) {
	kept := store.Admission{Kind: store.Durable}
	full := store.Admission{Kind: store.Reject, Err: amqp.Errorf(amqp.ErrCondResourceLimitExceeded, "disk")}
	st := &fakeStore{admission: kept, answer: func(p store.Publish) { p.Receipt.Done(store.Result{Kind: store.Committed}) }}
	r := start(t, func(c *Config) { c.Store, c.LinkCredit = st, 128 })[0]
	s := sender(t, r, "a", nil)
	has(t, r, 128)
	wantKept := func() {
		t.Helper()
		if _, ok := send(t, s, "x").(*goamqp.StateAccepted); !ok {
			t.Fatal("not accepted")
		}
	}
	wide := func(level store.PressureLevel, reason string, a store.Admission, share uint32) {
		st.press(level, reason, a)
		eventually(t, "the window is right", func() bool {
			p := anyPublisher(r)
			return p.Withheld == 128-share && p.Pressure == level
		})
	}
	wide(store.PressureLow, "disk", kept, 2)
	for range 126 {
		wantKept()
	}
	has(t, r, 2)
	wantKept()
	has(t, r, 2)
	wide(store.PressureFull, "disk", full, 1)
	if _, ok := send(t, s, "x").(*goamqp.StateRejected); !ok {
		t.Fatal("not rejected")
	}
	if _, ok := send(t, s, "x").(*goamqp.StateRejected); !ok {
		t.Fatal("the credit that it had was taken away")
	}
	has(t, r, 0)
	wide(store.PressureLow, "disk", kept, 2)
	has(t, r, 2)
	wantKept()
	wide(store.PressureNone, "", kept, 128)
	has(t, r, 128)
	wantKept()
	has(t, r, 128)
}

// tap keeps what comes in over a connection.
type tap struct {
	net.Conn
	mu   sync.Mutex
	seen []byte
}

func (c *tap) Read(p []byte) (int, error) {
	n, err := c.Conn.Read(p)
	c.mu.Lock()
	c.seen = append(c.seen, p[:n]...)
	c.mu.Unlock()
	return n, err
}

// takes waits until bytes have come in, and forgets all up to them.
func (c *tap) takes(t *testing.T, what string, b []byte) {
	t.Helper()
	eventually(t, what, func() bool {
		c.mu.Lock()
		defer c.mu.Unlock()
		_, after, found := bytes.Cut(c.seen, b)
		if found {
			c.seen = after
		}
		return found
	})
}

// TestG10PublishersAreToldWhy: a publisher hears, in the properties of a flow, why it has less credit, and that it has it again.
func TestG10PublishersAreToldWhy(t *testing.T) {
	kept := store.Admission{Kind: store.Durable}
	st := &fakeStore{admission: kept, answer: func(p store.Publish) { p.Receipt.Done(store.Result{Kind: store.Committed}) }}
	r := start(t, func(c *Config) { c.Store, c.LinkCredit = st, 128 })[0]
	socket, err := net.Dial("tcp", r.cfg.Clients.Addr().String())
	if err != nil {
		t.Fatal(err)
	}
	tap := &tap{Conn: socket}
	conn, err := goamqp.NewConn(background(t), tap, nil)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { conn.Close() })
	s, err := conn.NewSession(background(t), nil)
	if err != nil {
		t.Fatal(err)
	}
	if _, err := s.NewSender(background(t), "a", nil); err != nil {
		t.Fatal(err)
	}
	has(t, r, 128)
	for _, reported := range []struct {
		level        store.PressureLevel
		reason, text string
	}{{store.PressureWarn, "disk", "warn: disk"}, {store.PressureLow, "disk", "low: disk"}, {store.PressureFull, "memory", "full: memory"}, {store.PressureNone, "", "ok"}} {
		st.press(reported.level, reported.reason, kept)
		tap.takes(t, "the publisher is told "+reported.text, amqp.AppendString(amqp.AppendSymbol(nil, "posthouse:pressure"), reported.text))
	}
}

// Who attaches when there is no room may ask once, to hear why.
func TestG10WhoComesUnderPressureHasLess(t *testing.T) {
	st := &fakeStore{admission: store.Admission{Kind: store.Reject, Err: amqp.Errorf(amqp.ErrCondResourceLimitExceeded, "disk")}, pressure: store.Pressure{store.PressureFull, "disk"}}
	r := start(t, func(c *Config) { c.Store, c.LinkCredit = st, 128 })[0]
	s := sender(t, r, "a", nil)
	has(t, r, 1)
	if _, ok := send(t, s, "x").(*goamqp.StateRejected); !ok {
		t.Error("not rejected")
	}
	has(t, r, 0)
	st.press(store.PressureNone, "", store.Admission{Kind: store.Direct})
	has(t, r, 128)
	if err := s.Close(background(t)); err != nil {
		t.Fatal(err)
	}
	eventually(t, "the link is forgotten", func() bool { return anyPublisher(r).Link == nil })
}

// TestG07MemoryMarks: when payloads fill the memory all publishers lose credit, then what would have to be kept is refused with the
// reason, direct traffic flows on, and all is as before when the memory is free.
func TestG07MemoryMarks(t *testing.T) {
	st := &fakeStore{admission: store.Admission{Kind: store.Durable}, answer: func(p store.Publish) { p.Receipt.Done(store.Result{Kind: store.Committed}) }}
	r := start(t, func(c *Config) { c.Store, c.Memory, c.LinkCredit = st, 1<<20, 128 })[0]
	s := sender(t, r, "a", nil)
	has(t, r, 128)
	level := func(want store.PressureLevel) {
		t.Helper()
		eventually(t, "the memory's level is right", func() bool {
			p := anyPublisher(r)
			return p.Pressure == want
		})
	}
	hold := func(bytes int) *endpoint.Message { return endpoint.NewMessage(make([]byte, bytes), r.fwd.Budget) }
	warning := hold(700 << 10)
	level(store.PressureWarn)
	has(t, r, 128) // nothing else changes
	first := hold(100 << 10)
	level(store.PressureLow)
	if _, ok := send(t, s, "x").(*goamqp.StateAccepted); !ok {
		t.Error("refused before the memory is full")
	}
	second := hold(100 << 10)
	level(store.PressureFull)
	state, ok := send(t, s, "x").(*goamqp.StateRejected)
	if !ok || state.Error == nil || state.Error.Condition != goamqp.ErrCondResourceLimitExceeded || state.Error.Info["reason"] != "memory" || state.Error.Info["retry-after-ms"] != uint32(1000) {
		t.Errorf("got %+v", state)
	}
	st.admit(store.Admission{Kind: store.Direct})
	if _, ok := send(t, s, "x").(*goamqp.StateAccepted); !ok {
		t.Error("direct traffic is refused")
	}
	second.Release()
	first.Release()
	warning.Release()
	level(store.PressureNone)
	has(t, r, 128)
}

// TestG07FullMemoryHoldsNothingMore: what the store withholds waits in memory, so it is refused when that is full, with the reason, and what
// waited before goes its way.
func TestG07FullMemoryHoldsNothingMore(t *testing.T) {
	st := &fakeStore{admission: store.Admission{Kind: store.Wait}, answer: func(p store.Publish) { p.Receipt.Done(store.Result{Kind: store.Committed}) }}
	r := start(t, func(c *Config) { c.Store, c.Memory, c.LinkCredit = st, 1<<20, 128 })[0]
	early, late := sender(t, r, "a", nil), sender(t, r, "a", nil)
	waits := make(chan goamqp.DeliveryState, 1)
	go func() { waits <- send(t, early, "early") }()
	eventually(t, "one is held", func() bool {
		return r.fwd.BlockedRoutes() == 1
	})
	full := endpoint.NewMessage(make([]byte, 950<<10), r.fwd.Budget)
	for range 2 {
		state, ok := send(t, late, "late").(*goamqp.StateRejected)
		if !ok || state.Error == nil || state.Error.Info["reason"] != "memory" {
			t.Fatalf("withheld with a full memory: %+v", state)
		}
		late = sender(t, r, "a", nil) // who has heard of it has no credit
	}
	full.Release()
	eventually(t, "the memory is free", func() bool { return !r.fwd.Testing().MemoryFull() })
	st.admit(store.Admission{Kind: store.Durable})
	if _, ok := (<-waits).(*goamqp.StateAccepted); !ok {
		t.Error("what waited is not accepted")
	}
}
