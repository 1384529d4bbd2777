package client

import (
	"fmt"
	"sync/atomic"
	"testing"
	"time"
)

// lender is a store.Memory that lends up to a limit.
type lender struct {
	user  string
	limit int64
	lent  atomic.Int64
}

func (l *lender) User() string    { return l.user }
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
		attach := func(i int, memory *lender, reads bool) *consumer {
			req := request()
			req.LinkName = fmt.Sprint(i)
			req.Memory = memory
			s, c := w.subscribe(req)
			c.take()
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
