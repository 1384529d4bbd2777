package client

import (
	"fmt"
	"testing"
	"testing/synctest"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/waypoint/model"
)

// A delivery is overdue after the ack-timeout, counted from when the consumer got it, even across a leader change.
func TestAckTimeout(t *testing.T) {
	run(t, Config{}, func(t *testing.T, w *harness) {
		w.shard.limits = model.Limits{MaxMessages: 1000, AckTimeoutMS: 10_000}
		w.startLeaders()
		s, c := w.subscribe(request())
		want(t, c.take(), "attached")
		if c.info.Properties["posthouse:ack-timeout"] != uint64(10_000) {
			t.Errorf("got attach properties %v", c.info.Properties)
		}
		c.allow(s, 3, false)
		w.shard.fill(100, 3)
		want(t, c.take(), "deliver 1", "deliver 2", "deliver 3")
		got := c.deliveries()
		accept(s, got[1])
		want(t, c.take(), "settled 2")
		advance(6 * time.Second)
		w.shard.fill(100, 1)
		c.allow(s, 1, false)
		want(t, c.take(), "deliver 4")
		w.shard.lead("c", 2) // the new leader has no timers
		advance(3900 * time.Millisecond)
		want(t, c.take())
		advance(200 * time.Millisecond)
		want(t, c.take(), "overdue 1", "overdue 3")
		s.Outcome(got[0].Handle, amqp.Modified{DeliveryFailed: true})
		s.Outcome(got[2].Handle, amqp.Modified{DeliveryFailed: true})
		accept(s, got[0]) // too late
		want(t, c.take(), "settled 1", "settled 3")
		c.allow(s, 10, false)
		want(t, c.take(), "deliver 1", "deliver 3")
		if d := c.deliveries()[4]; d.DeliveryCount != 1 || !d.Redelivered {
			t.Errorf("delivered again: %+v", d)
		}
		if o := w.shard.cursors[100].outcomes; fmt.Sprint(o) != "map[1:[modified] 2:[accepted] 3:[modified]]" {
			t.Errorf("outcomes: %v", o)
		}
		s.Outcome(c.deliveries()[4].Handle, amqp.Modified{DeliveryFailed: true}) // the consumer's own failure
		c.take()
		if overdue := w.shard.cursors[100].overdue; fmt.Sprint(overdue) != "[1 3]" {
			t.Errorf("the outcomes of %v were flagged as overdue, want 1 and 3", overdue)
		}
		advance(5900 * time.Millisecond)
		want(t, c.take(), "overdue 4")
	})
}

func TestAckTimeoutChanges(t *testing.T) {
	run(t, Config{}, func(t *testing.T, w *harness) {
		w.startLeaders()
		s, c := w.subscribe(request())
		c.allow(s, 2, false)
		w.shard.fill(100, 1)
		want(t, c.take(), "attached", "deliver 1")
		advance(time.Hour)
		w.shard.setLimits(100, model.Limits{AckTimeoutMS: 10_000}) // starts now
		advance(9 * time.Second)
		want(t, c.take())
		w.shard.setLimits(100, model.Limits{AckTimeoutMS: 5_000})
		advance(100 * time.Millisecond)
		want(t, c.take(), "overdue 1")
		w.shard.fill(100, 1)
		want(t, c.take(), "deliver 2")
		w.shard.setLimits(100, model.Limits{})
		advance(time.Hour)
		want(t, c.take())
	})
}

// A large delivery is not overdue while its tail is being read.
func TestAckTimeoutOfALargeDelivery(t *testing.T) {
	run(t, Config{}, func(t *testing.T, w *harness) {
		w.shard.limits = model.Limits{AckTimeoutMS: 10_000}
		w.startLeaders()
		s, c := w.subscribe(request())
		w.setTail(1, pattern(1<<20))
		c.allow(s, 1, false)
		w.shard.fill(100, 1)
		synctest.Wait()
		d := c.deliveries()[0]
		readTail(d, 1) // starts the fetch
		for range 5 {
			if b, _ := readTail(d, 200_000); len(b) != 200_000 {
				t.Fatalf("read %d bytes", len(b))
			}
			advance(9 * time.Second)
		}
		want(t, c.take(), "attached", "deliver 1")
		advance(11 * time.Second)
		want(t, c.take(), "overdue 1")
	})
}

func TestAckTimeoutForgetsSettledDeliveries(t *testing.T) {
	run(t, Config{}, func(t *testing.T, w *harness) {
		w.shard.limits = model.Limits{AckTimeoutMS: 3_600_000}
		w.startLeaders()
		s, c := w.subscribe(request())
		for range 100 {
			c.allow(s, 100, false)
			w.shard.fill(100, 100)
			synctest.Wait()
			list := c.deliveries()
			accept(s, list[max(1, len(list)-100):]...)
			synctest.Wait()
		}
		s.mu.Lock()
		defer s.mu.Unlock()
		if len(s.unacked) != 1 || len(s.timed) > 300 {
			t.Errorf("got %d unacknowledged and %d timed deliveries", len(s.unacked), len(s.timed))
		}
	})
}
