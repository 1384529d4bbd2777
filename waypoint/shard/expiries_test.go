package shard

import (
	"fmt"
	"slices"
	"testing"

	"github.com/posthouse/posthouse/waypoint/model"
)

func TestLifeExpires(t *testing.T) {
	for _, x := range []struct {
		life Expiry
		want int64
	}{
		{Expiry{}, 0},
		{Expiry{TTL: 5}, 1005},
		{Expiry{Until: 7}, 7},
		{Expiry{TTL: 5, Until: 1004}, 1004},
		{Expiry{TTL: 5, Until: 1006}, 1005},
	} {
		if got := x.life.Deadline(1000, nil); got != x.want {
			t.Errorf("%+v at 1000 expires at %d, want %d", x.life, got, x.want)
		}
	}
}

// publishFor keeps a message with that time to live, 0: for ever.
func (r *replica) publishFor(stream uint64, address string, ttl uint32) Range {
	r.t.Helper()
	l, _ := r.Stream(stream)
	p := r.fits(Command{Publish: []StreamPublish{{Stream: stream, Number: l.Last + 1, Address: address, Expiry: Expiry{TTL: ttl}}}}).Publish[0]
	return SingleRange(p.At.Seq, p.At.Totals, 0)
}

// TestTheRecordHoldsTheExpiry by the entry's time, also after a restart.
func TestTheRecordHoldsTheExpiry(t *testing.T) {
	r := newReplica(t, openStore(t), 1)
	stream := r.lane()
	r.start(1, "a", model.Limits{})
	r.publishFor(stream, "a", 0)
	r.publishFor(stream, "a", 1500)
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
		r.sameAfterRestore()
	}
}

// TestLooks plays the leader, who looks for expired messages.
func TestLooks(t *testing.T) {
	r := newReplica(t, openStore(t), 1)
	stream := r.lane()
	r.start(1, "a", model.Limits{})
	r.start(2, "a", model.Limits{})
	r.start(3, "b", model.Limits{})
	begin := r.now
	check := func(at int64, subs ...uint64) {
		t.Helper()
		next, ok := r.Expiries.Next()
		if ok != (at != 0) || ok && next != begin+at {
			t.Errorf("the next look is at %d %v, want %d", next-begin, ok, at)
		}
		if got := r.Expiries.Due(r.now, 100); fmt.Sprint(got) != fmt.Sprint(subs) {
			t.Errorf("to be looked at: %v, want %v", got, subs)
		}
	}
	check(0)
	m1 := r.publishFor(stream, "a", 0)
	check(0) // nothing expires: it costs nothing
	r.publishFor(stream, "a", 5000)
	r.publishFor(stream, "a", 3000)
	check(3000)
	r.now += 3000
	check(3000, 1, 2)
	// The message in front never expires: until it has gone, nothing is to be done.
	r.Expiries.Checked(1, r.now, Never)
	r.Expiries.Checked(2, r.now, Never)
	check(0)
	r.publishFor(stream, "a", 1)
	check(0)
	r.confirm(1, m1)
	check(4000)
	r.Expiries.FrontMoved(2)
	r.now += 1000
	check(4000, 2, 1)
	r.Expiries.Checked(1, r.now, begin+5000)
	r.Expiries.Checked(2, r.now, 0) // all is in flight
	check(5000)
	r.publishFor(stream, "a", 10_000) // rouses
	r.Expiries.Checked(1, r.now, Never)
	check(14_000)
	// Another leader, or a restart, begins anew: only with those whose backlog may expire.
	r.Reschedule(nil)
	if got := r.Expiries.Due(r.now, 100); fmt.Sprint(got) != "[2 1]" {
		t.Errorf("to be looked at: %v", got)
	}
	r.sameAfterRestore()
	if got := r.Expiries.Due(r.now, 100); fmt.Sprint(got) != "[2 1]" {
		t.Errorf("to be looked at: %v", got)
	}
	// What has confirmed all that may expire is left alone.
	head := r.topic("a").Head
	r.confirm(1, Range{From: 1, Through: head.Seq, After: head.Totals})
	if got := r.Expiries.Due(r.now, 100); fmt.Sprint(got) != "[2]" {
		t.Errorf("to be looked at: %v", got)
	}
	r.fits(Command{DeleteCursor: []uint64{2}})
	if got := r.Expiries.Due(r.now, 100); len(got) != 0 {
		t.Errorf("to be looked at: %v", got)
	}
	r.publishFor(stream, "b", 1000)
	r.fits(Command{DeleteCursor: []uint64{3}}) // roused, and gone
	if got := r.Expiries.Due(r.now+1_000_000, 100); len(got) != 0 {
		t.Errorf("to be looked at: %v", got)
	}
}
