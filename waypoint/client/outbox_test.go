package client

import (
	"errors"
	"testing"
	"testing/synctest"
	"time"
)

// A message can get its result while go-amqp is still encoding it. Later messages must not reuse its body then.
func TestMessageKeepsItsBodyWhileItIsBeingSent(t *testing.T) {
	o := newOutbox("orders", 0, time.Hour, func() error { return nil })
	add := func(body string) {
		m, err := (&Message{ID: body, Body: []byte(body)}).toAMQP(nil)
		if err == nil {
			_, err = o.add(t.Context(), m, true)
		}
		if err != nil {
			t.Fatal(err)
		}
	}
	add("first")
	receipt, sending := o.take(nil)
	o.finish(receipt, errors.New("timed out"))
	add("later")
	if got := string(sending.GetData()); got != "first" {
		t.Errorf("the message that is being sent has the body %q, want %q", got, "first")
	}
}

// A timer that is left running keeps the outbox, and the buffers of its link, in memory after Close.
func TestFailAllStopsTheStallTimerUntilTheNextMessage(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		o := newOutbox("jobs", 0, time.Minute, func() error { return nil })
		if _, err := o.add(t.Context(), new(outgoing), true); err != nil {
			t.Fatal(err)
		}
		timer := o.stallTimer
		o.failAll(errPublisherClosed)
		if wasRunning := timer.Stop(); wasRunning {
			t.Error("the timer is still running")
		}

		// A publisher also calls failAll after a permanent error, and then continues.
		receipt, err := o.add(t.Context(), new(outgoing), true)
		if err != nil {
			t.Fatal(err)
		}
		if err := receipt.Wait(t.Context()); !IsTemporary(err) {
			t.Errorf("got %v, want a timeout", err)
		}
	})
}
