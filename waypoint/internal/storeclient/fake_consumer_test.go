package storeclient

import (
	"fmt"
	"slices"
	"sync"
	"testing"
	"testing/synctest"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/store"
)

// receipts records the results of publishes.
type receipts struct {
	mu   sync.Mutex
	got  map[string]store.Result
	list []string
}

type receipt struct {
	all  *receipts
	name string
}

func (r *receipt) Done(a store.Result) {
	r.all.mu.Lock()
	defer r.all.mu.Unlock()
	if _, again := r.all.got[r.name]; again {
		panic("second result for " + r.name)
	}
	r.all.got[r.name] = a
	r.all.list = append(r.all.list, r.name+" "+a.Kind.String())
}

func newReceipts() *receipts { return &receipts{got: map[string]store.Result{}} }

func (r *receipts) count() int {
	r.mu.Lock()
	defer r.mu.Unlock()
	return len(r.got)
}

func (r *receipts) names() []string {
	r.mu.Lock()
	defer r.mu.Unlock()
	return slices.Clone(r.list)
}

func (r *receipts) of(name string) store.Result {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.got[name]
}

func (w *harness) publish(r *receipts, name string) {
	w.client.Publish(store.Publish{Address: "a", Payload: []byte(name), Receipt: &receipt{r, name}})
}

// consumer is a store.Consumer that records its calls.
type consumer struct {
	mu     sync.Mutex
	calls  []string
	got    []store.Delivery
	info   store.SubscriptionInfo
	state  store.SubscriptionState
	err    *amqp.Error
	credit uint32 // a delivery without credit fails the test
	retain bool   // do not release deliveries

	onDeliver func(store.Delivery) // if not nil, Deliver calls it first

	draining bool
	over     uint32 // deliveries that crossed a credit reduction
	t        *testing.T
}

func (c *consumer) record(format string, args ...any) {
	c.calls = append(c.calls, fmt.Sprintf(format, args...))
}

func (c *consumer) Attached(i store.SubscriptionInfo) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.info = i
	c.record("attached")
}

func (c *consumer) Refused(err *amqp.Error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.err = err
	c.record("refused %s", err.Condition)
}

func (c *consumer) Deliver(d store.Delivery) {
	if c.onDeliver != nil {
		c.onDeliver(d)
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	// One delivery may cross a credit reduction. A router holds it until there is credit again.
	switch {
	case c.credit > 0:
		c.credit--
	case c.over == 0:
		c.over = 1
	default:
		c.t.Errorf("delivery %d without credit", d.Handle.Seq)
	}
	c.got = append(c.got, d)
	c.record("deliver %d", d.Handle.Seq)
	if !c.retain {
		d.Buffer.Release()
	}
}

func (c *consumer) Settled(handles []store.Handle) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, h := range handles {
		c.record("settled %d", h.Seq)
	}
}

func (c *consumer) Unconfirmed(handles []store.Handle) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, h := range handles {
		c.record("unconfirmed %d", h.Seq)
	}
}

func (c *consumer) Overdue(handles []store.Handle) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, h := range handles {
		c.record("overdue %d", h.Seq)
	}
}

func (c *consumer) Drained(uint64) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.draining {
		c.credit, c.draining = 0, false
	}
	c.record("drained")
}

func (c *consumer) State(s store.SubscriptionState) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.state = s
}

func (c *consumer) Ended(err *amqp.Error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.err = err
	c.record("ended %s", err.Condition)
}

func (c *consumer) take() []string {
	synctest.Wait()
	c.mu.Lock()
	defer c.mu.Unlock()
	calls := c.calls
	c.calls = nil
	return calls
}

func (c *consumer) deliveries() []store.Delivery {
	c.mu.Lock()
	defer c.mu.Unlock()
	return slices.Clone(c.got)
}

// allow sets the credit, like an AMQP flow.
func (c *consumer) allow(s *subscription, n uint32, drain bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	n, c.over = n-min(n, c.over), c.over-min(n, c.over)
	c.credit, c.draining = n, drain
	s.Credit(uint64(len(c.got)), n, drain)
}

func want(t *testing.T, got []string, want ...string) {
	t.Helper()
	if fmt.Sprint(got) != fmt.Sprint(want) {
		t.Fatalf("\n got %q\nwant %q", got, want)
	}
}
