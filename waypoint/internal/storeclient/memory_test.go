package storeclient

import (
	"fmt"
	"slices"
	"sync/atomic"
	"testing"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/store"
)

// lender is a store.Memory that lends up to a limit.
type lender struct {
	user  string
	limit int64
	lent  atomic.Int64
}

func (l *lender) User() string    { return l.user }
func (l *lender) Charge(n int64)  { l.lent.Add(n) }
func (l *lender) Release(n int64) { l.lent.Add(-n) }

func (l *lender) Borrow(n int64) bool {
	if l.lent.Load()+n > l.limit {
		return false
	}
	l.lent.Add(n)
	return true
}

// One user's links have credit and read nothing. Another user is served at once, and no link is ended for that.
func TestG15UnreadDeliveriesStopOnlyTheirUser(t *testing.T) {
	run(t, Config{LinkDeliveryBytes: 20, DeliveryBytes: 100, DeliveryWindow: 10}, func(t *testing.T, w *harness) {
		w.startLeaders()
		subs := map[*consumer]*subscription{}
		attach := func(i int, memory *lender, reads bool) *consumer {
			req := request()
			req.LinkName = fmt.Sprint(i)
			req.Memory = memory
			s, c := w.subscribe(req)
			c.take()
			subs[c] = s
			c.retain = !reads
			c.allow(s, 10, false)
			return c
		}
		mallory := &lender{user: "mallory", limit: 50}
		var stuck []*consumer
		for i := range 200 {
			stuck = append(stuck, attach(i, mallory, false))
		}
		alice := attach(200, &lender{user: "alice"}, true)
		for i := range uint64(201) {
			w.shard.fill(100+i, 10)
			advance(time.Millisecond)
		}
		advance(time.Second)
		if n := len(alice.deliveries()); n != 10 {
			t.Errorf("alice got %d of 10 messages", n)
		}
		advance(3 * stuckTimeout)
		for range 2000 {
			for _, c := range stuck {
				for _, d := range c.deliveries() {
					d.Buffer.Release()
					subs[c].Outcome(d.Handle, amqp.Accepted{})
				}
			}
			if advance(time.Millisecond); w.client.Status().DeliveryBytes == 0 {
				break
			}
		}
		for i, c := range stuck {
			if n := len(c.deliveries()); n != 10 || c.err != nil {
				t.Fatalf("after reading again, link %d has %d of 10 messages and the error %v", i, n, c.err)
			}
		}
		if n := mallory.lent.Load(); n != 0 {
			t.Errorf("%d borrowed bytes were not returned", n)
		}
	})
}

// One user's links read their messages and settle none. They stop at the user's memory, except for a link that settles.
func TestG15UnsettledDeliveriesStopAtTheirUsersMemory(t *testing.T) {
	const links, credit = 20, 100
	run(t, Config{DeliveryBytes: 8 * 100 * recordBytes, LinkDeliveryBytes: 100 * recordBytes}, func(t *testing.T, w *harness) {
		w.startLeaders()
		mallory := &lender{user: "mallory", limit: 300 * recordBytes}
		var subs []*subscription
		var consumers []*consumer
		attach := func(memory *lender) (received int) {
			req := request()
			req.LinkName = fmt.Sprint(len(subs))
			req.Memory = memory
			s, c := w.subscribe(req)
			c.allow(s, credit, false)
			w.shard.fill(uint64(100+len(subs)), credit)
			subs = append(subs, s)
			consumers = append(consumers, c)
			advance(time.Second)
			return len(c.deliveries())
		}
		total := 0
		for range links {
			total += attach(mallory)
		}
		if total < 300 || total > 500 {
			t.Fatalf("mallory has %d unsettled deliveries, and memory for 300", total)
		}
		if got := attach(&lender{user: "alice"}); got != credit {
			t.Errorf("alice got %d of %d messages", got, credit)
		}

		// A drain must be answered, because a client may wait for that before it settles.
		consumers[0].take()
		consumers[0].allow(subs[0], 1, true)
		advance(time.Second)
		if events := consumers[0].take(); !slices.Contains(events, "drained") {
			t.Errorf("got %q, want the end of the drain", events)
		}

		settling := consumers[links-1]
		for i := range credit {
			if got := len(settling.deliveries()); got != i+1 {
				t.Fatalf("a link that has settled %d messages has received %d", i, got)
			}
			subs[links-1].Outcome(settling.deliveries()[i].Handle, amqp.Accepted{})
			advance(time.Millisecond)
		}

		for _, s := range subs {
			s.Detach(store.DetachInfo{}, func(*amqp.Error) {})
		}
		advance(time.Second)
		if n := mallory.lent.Load(); n != 0 {
			t.Errorf("%d charged bytes were not returned", n)
		}
	})
}

func TestG15LinksShareAnUnsettledBound(t *testing.T) {
	run(t, Config{}, func(t *testing.T, w *harness) {
		w.startLeaders()
		bound := &store.UnsettledBound{Max: 20}
		attach := func(i int) (*subscription, *consumer) {
			req := request()
			req.LinkName = fmt.Sprint(i)
			req.UnsettledBound = bound
			s, c := w.subscribe(req)
			c.allow(s, 20, false)
			w.shard.fill(uint64(100+i), 20)
			advance(time.Second)
			return s, c
		}
		first, holding := attach(0)
		_, waiting := attach(1)
		if n := len(waiting.deliveries()); n != 1 {
			t.Fatalf("the second link got %d messages, want 1", n)
		}
		for _, d := range holding.deliveries() {
			first.Outcome(d.Handle, amqp.Accepted{})
		}
		advance(time.Second)
		if n := len(waiting.deliveries()); n != 20 {
			t.Errorf("after the first link has settled, the second has %d of 20 messages", n)
		}
	})
}
