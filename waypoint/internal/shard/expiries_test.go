package shard

import (
	"fmt"
	"slices"
	"testing"

	"github.com/posthouse/posthouse/waypoint/model"
)

func TestExpiryDeadline(t *testing.T) {
	for _, x := range []struct {
		expiry Expiry
		want   int64
	}{
		{Expiry{}, 0},
		{Expiry{TTL: 5}, 1005},
		{Expiry{Until: 7}, 7},
		{Expiry{TTL: 5, Until: 1004}, 1004},
		{Expiry{TTL: 5, Until: 1006}, 1005},
	} {
		if got := x.expiry.Deadline(1000, nil); got != x.want {
			t.Errorf("%+v at 1000 expires at %d, want %d", x.expiry, got, x.want)
		}
	}
}

// publishWithTTL stores a message with the given TTL, or none if it is 0.
func (r *replica) publishWithTTL(stream uint64, address string, ttl uint32) Range {
	r.t.Helper()
	l, _ := r.Stream(stream)
	p := r.mustApply(Command{Publish: []StreamPublish{{Stream: stream, Number: l.Last + 1, Address: address,
		Expiry: Expiry{TTL: ttl}}}}).Publish[0]
	return SingleRange(p.At.Seq, p.At.Totals, 0)
}

// A TTL counts from the entry's time, and survives a restart.
func TestExpiryIsStored(t *testing.T) {
	r := newReplica(t, openStore(t), 1)
	stream := r.openStream()
	r.createCursor(1, "a", model.Limits{})
	r.publishWithTTL(stream, "a", 0)
	r.publishWithTTL(stream, "a", 1500)
	for range 2 {
		w, err := r.Messages(1, 0)
		if err != nil {
			t.Fatal(err)
		}
		var got []int64
		for w.Next() {
			got = append(got, w.Message().Expiry.Deadline(w.Message().Time, nil))
		}
		if err := w.Close(); err != nil {
			t.Fatal(err)
		}
		if !slices.Equal(got, []int64{0, r.now + 1500}) {
			t.Errorf("the messages expire at %v", got)
		}
		r.checkRestore()
	}
}

// The test plays the leader's part in checking for expired messages.
func TestExpiryChecks(t *testing.T) {
	r := newReplica(t, openStore(t), 1)
	stream := r.openStream()
	r.createCursor(1, "a", model.Limits{})
	r.createCursor(2, "a", model.Limits{})
	r.createCursor(3, "b", model.Limits{})
	begin := r.now
	check := func(at int64, subs ...uint64) {
		t.Helper()
		next, ok := r.Expiries.Next()
		if ok != (at != 0) || ok && next != begin+at {
			t.Errorf("Next() = %d, %v; want %d", next-begin, ok, at)
		}
		if got := r.Expiries.Due(r.now, 100); fmt.Sprint(got) != fmt.Sprint(subs) {
			t.Errorf("Due() = %v, want %v", got, subs)
		}
	}
	check(0)
	m1 := r.publishWithTTL(stream, "a", 0)
	check(0) // no check is scheduled for a message that never expires
	r.publishWithTTL(stream, "a", 5000)
	r.publishWithTTL(stream, "a", 3000)
	check(3000)
	r.now += 3000
	check(3000, 1, 2)
	// The front message never expires, so no check is needed until it is settled.
	r.Expiries.Checked(1, r.now, Never)
	r.Expiries.Checked(2, r.now, Never)
	check(0)
	r.publishWithTTL(stream, "a", 1)
	check(0)
	r.ack(1, m1)
	check(4000)
	r.Expiries.FrontMoved(2)
	r.now += 1000
	check(4000, 2, 1)
	r.Expiries.Checked(1, r.now, begin+5000)
	r.Expiries.Checked(2, r.now, 0) // everything is in flight
	check(5000)
	r.publishWithTTL(stream, "a", 10_000) // wakes the idle cursor
	r.Expiries.Checked(1, r.now, Never)
	check(14_000)
	// A new leader or a restart rechecks only the cursors whose backlog may expire.
	r.Reschedule(nil)
	if got := r.Expiries.Due(r.now, 100); fmt.Sprint(got) != "[2 1]" {
		t.Errorf("Due() = %v", got)
	}
	r.checkRestore()
	if got := r.Expiries.Due(r.now, 100); fmt.Sprint(got) != "[2 1]" {
		t.Errorf("Due() = %v", got)
	}
	// A cursor that has acknowledged all expiring messages needs no check.
	head := r.topic("a").Head
	r.ack(1, Range{From: 1, Through: head.Seq, After: head.Totals})
	if got := r.Expiries.Due(r.now, 100); fmt.Sprint(got) != "[2]" {
		t.Errorf("Due() = %v", got)
	}
	r.mustApply(Command{DeleteCursor: []uint64{2}})
	if got := r.Expiries.Due(r.now, 100); len(got) != 0 {
		t.Errorf("Due() = %v", got)
	}
	r.publishWithTTL(stream, "b", 1000)
	r.mustApply(Command{DeleteCursor: []uint64{3}}) // deleted while its topic is awake
	if got := r.Expiries.Due(r.now+1_000_000, 100); len(got) != 0 {
		t.Errorf("Due() = %v", got)
	}
}
