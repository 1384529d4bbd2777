package forward_test

import (
	"bytes"
	"net"
	"sync"
	"testing"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/router"
	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/router/endpoint"
	. "github.com/posthouse/posthouse/router/internal/routertest"
)

// AwaitCredit waits until the router's only publisher has the given credit.
func awaitCredit(t *testing.T, r *Router, credit uint32) {
	t.Helper()
	Eventually(t, "the publisher has the expected credit", func() bool {
		p := anyPublisher(r)
		return p.Link != nil && p.Link.Credit() == credit
	})
}

// Under low pressure a publisher's window shrinks as its credit is used. Under full pressure it gets rejections and no
// new credit. The window is restored when the pressure ends.
func TestG10PublishersLoseCreditBeforeTheyAreRefused(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		durable := store.Admission{Kind: store.Durable}
		full := store.Admission{Kind: store.Reject, Err: amqp.Errorf(amqp.ErrCondResourceLimitExceeded, "disk")}
		st := &FakeStore{Admission: durable, OnPublish: func(p store.Publish) { p.Receipt.Done(store.Result{Kind: store.Committed}) }}
		r := Start(t, func(c *router.Config) { c.Store, c.LinkCredit = st, 128 })[0]
		s := Sender(t, r, "a", nil)
		awaitCredit(t, r, 128)
		wantAccepted := func() {
			t.Helper()
			if _, ok := Send(t, s, "x").(*goamqp.StateAccepted); !ok {
				t.Fatal("not accepted")
			}
		}
		setPressure := func(level store.PressureLevel, reason string, a store.Admission, share uint32) {
			st.SetPressure(level, reason, a)
			Eventually(t, "the window matches the pressure", func() bool {
				p := anyPublisher(r)
				return p.Withheld == 128-share && p.Pressure == level
			})
		}
		setPressure(store.PressureLow, "disk", durable, 2)
		for range 126 {
			wantAccepted()
		}
		awaitCredit(t, r, 2)
		wantAccepted()
		awaitCredit(t, r, 2)
		setPressure(store.PressureFull, "disk", full, 1)
		if _, ok := Send(t, s, "x").(*goamqp.StateRejected); !ok {
			t.Fatal("not rejected")
		}
		if _, ok := Send(t, s, "x").(*goamqp.StateRejected); !ok {
			t.Fatal("credit that was already granted was revoked")
		}
		awaitCredit(t, r, 0)
		setPressure(store.PressureLow, "disk", durable, 2)
		awaitCredit(t, r, 2)
		wantAccepted()
		setPressure(store.PressureNone, "", durable, 128)
		awaitCredit(t, r, 128)
		wantAccepted()
		awaitCredit(t, r, 128)
	})
}

// tap records the bytes read from a connection.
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

// await waits until b has been read, and discards the recording up to its end.
func (c *tap) await(t *testing.T, what string, b []byte) {
	t.Helper()
	Eventually(t, what, func() bool {
		c.mu.Lock()
		defer c.mu.Unlock()
		_, after, found := bytes.Cut(c.seen, b)
		if found {
			c.seen = after
		}
		return found
	})
}

// The properties of a flow frame report the level and reason of the pressure, and its end.
func TestG10FlowReportsPressure(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		durable := store.Admission{Kind: store.Durable}
		st := &FakeStore{Admission: durable, OnPublish: func(p store.Publish) { p.Receipt.Done(store.Result{Kind: store.Committed}) }}
		r := Start(t, func(c *router.Config) { c.Store, c.LinkCredit = st, 128 })[0]
		socket, err := DialPort(t, r.Config.Clients)
		if err != nil {
			t.Fatal(err)
		}
		tap := &tap{Conn: socket}
		conn, err := goamqp.NewConn(Background(t), tap, nil)
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { conn.Close() })
		s, err := conn.NewSession(Background(t), nil)
		if err != nil {
			t.Fatal(err)
		}
		if _, err := s.NewSender(Background(t), "a", nil); err != nil {
			t.Fatal(err)
		}
		awaitCredit(t, r, 128)
		for _, reported := range []struct {
			level        store.PressureLevel
			reason, text string
		}{{store.PressureWarn, "disk", "warn: disk"}, {store.PressureLow, "disk", "low: disk"}, {store.PressureFull, "memory",
			"full: memory"}, {store.PressureNone, "", "ok"}} {
			st.SetPressure(reported.level, reported.reason, durable)
			tap.await(t, "the publisher receives "+reported.text,
				amqp.AppendString(amqp.AppendSymbol(nil, "posthouse:pressure"), reported.text))
		}
	})
}

// A publisher that attaches under full pressure gets one credit, so that the rejection tells it the reason.
func TestG10AttachUnderFullPressureGetsOneCredit(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		st := &FakeStore{Admission: store.Admission{Kind: store.Reject, Err: amqp.Errorf(amqp.ErrCondResourceLimitExceeded, "disk")},
			CurrentPressure: store.Pressure{Level: store.PressureFull, Reason: "disk"}}
		r := Start(t, func(c *router.Config) { c.Store, c.LinkCredit = st, 128 })[0]
		s := Sender(t, r, "a", nil)
		awaitCredit(t, r, 1)
		if _, ok := Send(t, s, "x").(*goamqp.StateRejected); !ok {
			t.Error("not rejected")
		}
		awaitCredit(t, r, 0)
		st.SetPressure(store.PressureNone, "", store.Admission{Kind: store.Direct})
		awaitCredit(t, r, 128)
		if err := s.Close(Background(t)); err != nil {
			t.Fatal(err)
		}
		Eventually(t, "the link is removed", func() bool { return anyPublisher(r).Link == nil })
	})
}

// As payloads fill the memory, publishers are first warned and then lose credit, but nothing is rejected.
// Everything recovers when the memory is released.
func TestG07MemoryPressureRisesAndFallsWithoutRejections(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		st := &FakeStore{Admission: store.Admission{Kind: store.Durable},
			OnPublish: func(p store.Publish) { p.Receipt.Done(store.Result{Kind: store.Committed}) }}
		r := Start(t, func(c *router.Config) { c.Store, c.Memory, c.LinkCredit = st, 1<<20, 128 })[0]
		s := Sender(t, r, "a", nil)
		awaitCredit(t, r, 128)
		level := func(want store.PressureLevel) {
			t.Helper()
			Eventually(t, "the memory pressure has the expected level", func() bool {
				p := anyPublisher(r)
				return p.Pressure == want
			})
		}
		allocate := func(bytes int) *endpoint.Message { return endpoint.NewMessage(make([]byte, bytes), r.Forwarder.Budget) }
		warning := allocate(700 << 10)
		level(store.PressureWarn)
		awaitCredit(t, r, 128) // a warning does not reduce credit
		first := allocate(100 << 10)
		level(store.PressureLow)
		if _, ok := Send(t, s, "x").(*goamqp.StateAccepted); !ok {
			t.Error("rejected before the memory is full")
		}
		second := allocate(100 << 10)
		level(store.PressureFull)
		if _, ok := Send(t, s, "x").(*goamqp.StateAccepted); !ok {
			t.Error("a publish was rejected although the store works")
		}
		st.SetAdmission(store.Admission{Kind: store.Direct})
		if _, ok := Send(t, s, "x").(*goamqp.StateAccepted); !ok {
			t.Error("a direct publish was rejected")
		}
		second.Release()
		first.Release()
		warning.Release()
		level(store.PressureNone)
		awaitCredit(t, r, 128)
	})
}

// A publish that waits out an outage occupies memory, so it is rejected when the memory is full. One that was already
// waiting proceeds.
func TestG07FullMemoryRejectsBlockedPublishes(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		st := &FakeStore{Admission: store.Admission{Kind: store.Wait, Err: amqp.Errorf(amqp.ErrCondResourceLimitExceeded, "no quorum")},
			OnPublish: func(p store.Publish) { p.Receipt.Done(store.Result{Kind: store.Committed}) }}
		st.OutageRejects = true
		r := Start(t, func(c *router.Config) { c.Store, c.Memory, c.LinkCredit = st, 1<<20, 128 })[0]
		early, late := Sender(t, r, "a", nil), Sender(t, r, "a", nil)
		outcome := make(chan goamqp.DeliveryState, 1)
		go func() { outcome <- Send(t, early, "early") }()
		Eventually(t, "a publish waits for admission", func() bool {
			return r.Forwarder.Publishers.BlockedRoutes() == 1
		})
		full := endpoint.NewMessage(make([]byte, 950<<10), r.Forwarder.Budget)
		for range 2 {
			state, ok := Send(t, late, "late").(*goamqp.StateRejected)
			if !ok || state.Error == nil || state.Error.Info["reason"] != "memory" {
				t.Fatalf("got %+v with full memory, want rejected with reason memory", state)
			}
			late = Sender(t, r, "a", nil) // the rejected publisher has no credit left
		}
		full.Release()
		Eventually(t, "the memory is free", func() bool { return !r.Forwarder.Budget.UnderPressure() })
		st.SetAdmission(store.Admission{Kind: store.Durable})
		if _, ok := (<-outcome).(*goamqp.StateAccepted); !ok {
			t.Error("the waiting publish was not accepted")
		}
	})
}
