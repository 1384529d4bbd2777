package forward_test

import (
	"runtime"
	"slices"
	"strconv"
	"testing"
	"time"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/router"
	. "github.com/posthouse/posthouse/router/internal/routertest"
)

// withoutCredit attaches n receivers that have no credit.
func withoutCredit(t testing.TB, r *Router, address string, n int) []*goamqp.Receiver {
	t.Helper()
	ses, all := Session(t, r), make([]*goamqp.Receiver, n)
	for i := range all {
		var err error
		if all[i], err = ses.NewReceiver(Background(t), address, &goamqp.ReceiverOptions{Credit: -1}); err != nil {
			t.Fatal(err)
		}
	}
	return all
}

func liveHeap() int64 {
	var m runtime.MemStats
	runtime.GC()
	runtime.GC() // the second collection empties the pools
	runtime.ReadMemStats(&m)
	return int64(m.HeapAlloc)
}

// Subscribers share a payload, but each has its own buffer. Together the buffers stay within the memory bound, and
// cost neither the publisher nor the subscriber that keeps up.
func TestG07StalledSubscribersStayWithinTheMemoryBound(t *testing.T) {
	const memory, stalled, total = 4 << 20, 200, 500
	for name, prefetch := range map[string]int{"idle": 0, "active": 1} {
		t.Run(name, func(t *testing.T) {
			r := Start(t, func(c *router.Config) {
				NeverIdle(c)
				c.Memory, c.LinkCredit = memory, smallCredit
			})[0]
			receivers := withoutCredit(t, r, "a", stalled)
			fast, s := Receiver(t, r, "a", 10), Sender(t, r, "a", nil)
			Send(t, s, "0")
			Consume(t, fast, 0, 1)
			for _, rcv := range receivers[:prefetch*stalled] {
				if err := rcv.IssueCredit(1); err != nil {
					t.Fatal(err)
				}
				Receive(t, rcv)
			}
			before := liveHeap()
			for i := 1; i < total; i++ { // one at a time, so that the number of paced copies does not depend on timing
				Send(t, s, strconv.Itoa(i))
				Consume(t, fast, i, i+1)
			}
			if growth := liveHeap() - before; growth > memory {
				t.Errorf("the heap grew by %d bytes, with a bound of %d", growth, memory)
			}
			r.Forwarder.Tick(time.Now())
			if used := r.Forwarder.Budget.Used(); used > memory/2 {
				t.Errorf("stalled subscribers use %d of %d bytes", used, memory)
			}
			waiting := 0
			links, _, _ := r.Links(router.Filter{Address: "a"}, 0, router.LinkPosition{}, 2*stalled)
			for _, l := range links {
				waiting += l.Waiting
			}
			dropped := int(smallNetwork{'a': r}.dropped(t))
			if want := stalled * (total - prefetch); waiting+dropped != want {
				t.Errorf("%d copies wait and %d were dropped, want %d in all", waiting, dropped, want)
			}
		})
	}
}

// Idle subscribers that have used up their share of the memory leave an active subscriber its whole buffer.
func TestG09IdleSubscribersLeaveMemoryForActiveOnes(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		const total = 100
		r := Start(t, func(c *router.Config) {
			NeverIdle(c)
			c.Memory = 4 << 20
		})[0]
		withoutCredit(t, r, "a", 100)
		slow, fast, s := Receiver(t, r, "a", 1), Receiver(t, r, "a", total), Sender(t, r, "a", nil)
		Send(t, s, "0")
		Consume(t, slow, 0, 1)
		Consume(t, fast, 0, 1)
		flood(t, s, 1, total)()
		Consume(t, fast, 1, total)
		r.Forwarder.Tick(time.Now())
		if Metric(t, r, "dropped_total", "memory") == 0 {
			t.Error("the idle subscribers have not used up their share")
		}
		Consume(t, slow, 1, total)
	})
}

// A buffered message is charged for more than its payload, which matters if it is small.
func TestG07BufferedMessagesAreCharged(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		const total = 1000
		r := Start(t, Plain)[0]
		withoutCredit(t, r, "a", 1)
		s := Sender(t, r, "a", nil)
		before := r.Forwarder.Budget.Used()
		flood(t, s, 0, total)()
		if each := (r.Forwarder.Budget.Used() - before) / total; each < 700 {
			t.Errorf("a buffered message is charged %d bytes", each)
		}
	})
}

// A subscriber that settles a large prefetch before it gives more credit still has buffer space for the few messages
// that a subscriber with a selector takes first.
func TestG09SelectiveSubscriberCostsOthersNothing(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		const prefetch, total = 2 * smallBuffer, 4 * smallCredit
		r := Start(t, func(c *router.Config) {
			NeverIdle(c)
			c.LinkCredit, c.SubscriberWindow = smallCredit, router.Window{Copies: smallBuffer, Bytes: 1 << 20, Timeout: time.Minute}
		})[0]
		full := withoutCredit(t, r, "a", 1)[0]
		_, err := Session(t, r).NewReceiver(Background(t), "a",
			&goamqp.ReceiverOptions{Credit: total, Filters: []goamqp.LinkFilter{goamqp.NewSelectorFilter("rare = TRUE")}})
		if err != nil {
			t.Fatal(err)
		}
		s, sent := Sender(t, r, "a", nil), 0
		publish := func(n int, rare bool) {
			t.Helper()
			for range n {
				m := goamqp.NewMessage([]byte(strconv.Itoa(sent)))
				m.ApplicationProperties = map[string]any{"rare": rare}
				if err := s.Send(Background(t), m, nil); err != nil {
					t.Fatal(err)
				}
				sent++
			}
		}
		grant := func(credit uint32) {
			t.Helper()
			if err := full.IssueCredit(credit); err != nil {
				t.Fatal(err)
			}
		}
		grant(prefetch)
		Eventually(t, "both subscribers have credit", func() bool {
			links, _, _ := r.Links(router.Filter{Address: "a"}, 0, router.LinkPosition{}, 10)
			return !slices.ContainsFunc(links, func(l router.LinkInfo) bool { return l.Credit == 0 })
		})
		publish(prefetch+smallCredit, false)
		Consume(t, full, 0, prefetch)
		Eventually(t, "the prefetch is settled", func() bool {
			links, _, _ := r.Links(router.Filter{Address: "a"}, 0, router.LinkPosition{}, 10)
			return !slices.ContainsFunc(links, func(l router.LinkInfo) bool { return l.Unsettled > 0 })
		})
		publish(smallBuffer/2, true)
		r.Forwarder.Tick(time.Now())
		if got := Metric(t, r, "dropped_total", "window"); got != 0 {
			t.Fatalf("%v copies were dropped", got)
		}
		grant(total)
		Consume(t, full, prefetch, sent)
	})
}
