package router

import (
	"bytes"
	"testing"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/store"
)

func TestG04DeliveryThatWaitedThroughAFreezeIsMarked(t *testing.T) {
	onInteriorAndEdge(t, func(*amqp.Attach) {}, func(t *testing.T, l storedLink) {
		nextHeader := func() amqp.Header {
			_, message := next[*amqp.Transfer](l.rawConn)
			var sections amqp.Sections
			l.check(sections.Scan(message))
			if !bytes.HasSuffix(message, []byte("job")) {
				t.Errorf("the message %q has lost its body", message)
			}
			header, err := sections.Header()
			l.check(err)
			return header
		}
		const credit = 10
		for seq := range uint64(credit + 1) {
			l.sub.consumer.Deliver(store.Delivery{Handle: store.Handle{Seq: seq + 1}, Payload: payload("job"), ArrivedAt: time.Now()})
		}
		for range credit {
			if h := nextHeader(); !h.FirstAcquirer || h.DeliveryCount != 0 {
				t.Fatalf("the header before the freeze is %+v, want a first delivery", h)
			}
		}

		l.router.absence.last.Store(&absenceCheck{at: time.Now().Add(-time.Minute)})
		flow := durableFlow(false)
		flow.LinkCredit.Value++
		l.write(flow)
		if h := nextHeader(); h.FirstAcquirer || h.DeliveryCount != 1 {
			t.Errorf("the header after the freeze is %+v, want a redelivery", h)
		}
	})
}

func TestG04OnlyDeliveriesAroundAnAbsenceAreStale(t *testing.T) {
	var partitionedFor time.Duration
	w := absenceWatch{peerTimeout: 3 * time.Second, partitionedFor: func() time.Duration { return partitionedFor }}
	now := time.Now()
	runFor := func(seconds int) {
		for range seconds {
			now = now.Add(time.Second)
			w.check(now)
		}
	}
	wantStale := func(want bool, arrived time.Time, delivery string) {
		t.Helper()
		if got := w.mayBeStale(arrived, now); got != want {
			t.Errorf("a delivery that %s: stale is %t, want %t", delivery, got, want)
		}
	}

	waiting := now
	runFor(60)
	wantStale(false, waiting, "waits at a healthy router")

	partitionedFor = time.Second
	runFor(1)
	wantStale(false, now.Add(-time.Second), "passes during an election")
	partitionedFor = 0
	runFor(60)
	wantStale(true, waiting, "has waited through a partition")

	now = now.Add(time.Minute)
	wantStale(true, now, "precedes the first check after a freeze")
	wantStale(false, time.Time{}, "goes to a browser")
	partitionedFor = time.Minute
	runFor(2)
	buffered := now
	wantStale(true, buffered, "comes from a socket buffer")
	partitionedFor = 0
	runFor(3)
	wantStale(true, buffered, "has come from a socket buffer, and waited")
	wantStale(false, now, "arrives after the recovery")
}
