package bridge

import (
	"log/slog"
	"net"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/router/endpoint"
)

// storingRouter is a Router whose store wants every message. The relay needs none of its other methods.
type storingRouter struct{ Router }

func (storingRouter) HasReceiver(*model.Bridge) bool { return true }
func (storingRouter) Waiting(*model.Bridge) int      { return 0 }

// endlessBroker sends a message for each unit of credit.
type endlessBroker struct{ endpoint.BaseHandler }

func (endlessBroker) Attached(l endpoint.Link) {
	s := l.(*endpoint.Sender)
	s.Accept(s.AttachResponse())
}

func (endlessBroker) Credit(s *endpoint.Sender) {
	for s.Credit() > 0 {
		s.Send(&endpoint.Outgoing{Tail: []byte("job")}, nil)
	}
}

// slowStore gives ample credit, and no outcomes until acceptAll is called.
type slowStore struct {
	endpoint.BaseHandler
	mu        sync.Mutex
	link      *endpoint.Receiver
	unsettled []endpoint.DeliveryRef
}

func (s *slowStore) Attached(l endpoint.Link) {
	r := l.(*endpoint.Receiver)
	r.Accept(r.AttachResponse(), 100_000)
}

func (s *slowStore) Delivered(r *endpoint.Receiver, d *endpoint.Delivery) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.link = r
	s.unsettled = append(s.unsettled, d.Ref)
}

// acceptAll accepts the messages that have arrived, and returns how many the relay then has in flight again.
func (s *slowStore) acceptAll() int {
	s.mu.Lock()
	for _, ref := range s.unsettled {
		s.link.Settle(ref, amqp.Accepted{}, nil)
	}
	s.unsettled = nil
	s.mu.Unlock()
	synctest.Wait()
	s.mu.Lock()
	defer s.mu.Unlock()
	return len(s.unsettled)
}

// startRelay relays from an endlessBroker to a slowStore until the test ends.
func startRelay(t *testing.T, mode model.BrokerMode, budget *endpoint.Budget) (*relay, *slowStore) {
	cfg := &Config{Limits: endpoint.Config{Budget: budget}, Router: storingRouter{}, Logger: slog.New(slog.DiscardHandler)}
	rule := model.BrokerRule{Name: "orders", Mode: mode, Address: "orders", BrokerAddress: "orders", Prefetch: 100}
	b := newBridge(cfg, model.Bridge{Rule: rule, Direction: model.BrokerIn, Broker: new(model.Broker)})
	r := newRelay(b, "broker")
	conns := new(connections)
	t.Cleanup(r.close)
	t.Cleanup(conns.close)
	connect := func(peer endpoint.Handler, attach amqp.Attach, sends bool) {
		near, far := net.Pipe()
		conns.wg.Go(func() { endpoint.Accept(far, endpoint.Config{ContainerID: "peer"}, peer).Run(t.Context()) })
		if f := conns.open(near, b.config(), "peer", r, attach, sends).awaitAttach(t.Context()); f != nil {
			t.Fatal(f.text)
		}
	}
	store := new(slowStore)
	connect(endlessBroker{}, b.brokerAttach(nil), false)
	connect(store, b.routerAttach(nil), true)
	r.poll()
	synctest.Wait()
	return r, store
}

// The messages of an in rule can wait for a full backlog indefinitely, so the rule takes one at a time while half of
// the memory is in use. A waypoint rule's messages wait only for consumers, and are not limited in that way.
func TestG15InRuleTakesOneMessageAtATimeWhileMemoryIsShort(t *testing.T) {
	for mode, isLimited := range map[model.BrokerMode]bool{model.BrokerIn: true, model.BrokerWaypoint: false} {
		synctest.Test(t, func(t *testing.T) {
			budget := endpoint.NewBudget(64 << 20)
			_, store := startRelay(t, mode, budget)
			inFlightAfter := func(rounds int) (n int) {
				for range rounds {
					n = store.acceptAll()
				}
				return n
			}
			if n := inFlightAfter(5); n < 2 {
				t.Fatalf("%s, with enough memory: %d messages are in flight, want several", mode, n)
			}

			budget.Charge(budget.Limit() / 2)
			if n := inFlightAfter(2); n == 0 || (n == 1) != isLimited {
				t.Errorf("%s, short of memory: %d messages are in flight; want exactly one: %t", mode, n, isLimited)
			}

			budget.Release(budget.Limit() / 2)
			if n := inFlightAfter(2); n < 2 {
				t.Errorf("%s, with enough memory again: %d messages are in flight, want several", mode, n)
			}
		})
	}
}

func TestRuleThatGetsNoOutcomesSaysWhyItWaits(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r, _ := startRelay(t, model.BrokerIn, endpoint.NewBudget(64<<20))
		for range 20 { // the window fills first
			time.Sleep(time.Second)
			r.poll()
		}
		if s := r.stats.snapshot(); s.State != Blocked || !strings.Contains(s.LastError, "are full") {
			t.Errorf("got the state %s with the error %q", s.State, s.LastError)
		}
	})
}
