package shard

import (
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/posthouse/posthouse/router/common/model"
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
func TestExpiryIsCheckedOnlyWhenABacklogMayExpire(t *testing.T) {
	r := newReplica(t, openStore(t), 1)
	stream := r.openStream()
	r.createCursor(1, "a", model.Limits{})
	r.createCursor(2, "a", model.Limits{})
	r.createCursor(3, "b", model.Limits{})
	begin := r.now
	check := func(at int64, subs ...uint64) {
		t.Helper()
		next, ok := r.Expiries.Next()
		if ok != (at != 0) || (ok && next != begin+at) {
			t.Errorf("Next() = %d, %v; want %d", next-begin, ok, at)
		}
		if got := r.dueForTTL(r.now); fmt.Sprint(got) != fmt.Sprint(subs) {
			t.Errorf("Due() = %v, want %v", got, subs)
		}
	}
	check(0)
	m1 := r.publishWithTTL(stream, "a", 0)
	check(0) // no check is scheduled for a message that never expires
	r.publishWithTTL(stream, "a", 5000)
	r.publishWithTTL(stream, "a", 3000)
	check(minCheckInterval) // earlier than the expiry, because the front may change before that
	r.now += 3000
	check(minCheckInterval, 1, 2)
	// The front message never expires, so no check is needed until it is settled.
	r.Expiries.Checked(ExpiryCheck{Sub: 1, TTL: true}, r.now, Never)
	r.Expiries.Checked(ExpiryCheck{Sub: 2, TTL: true}, r.now, Never)
	check(0)
	r.publishWithTTL(stream, "a", 1)
	check(0)
	r.ack(1, m1)
	check(4000)
	r.Expiries.FrontMoved(2)
	r.now += 1000
	check(4000, 1, 2)
	r.Expiries.Checked(ExpiryCheck{Sub: 1, TTL: true}, r.now, begin+5000)
	r.Expiries.Checked(ExpiryCheck{Sub: 2, TTL: true}, r.now, 0) // everything is in flight
	check(5000)
	r.publishWithTTL(stream, "a", 10_000) // wakes the idle cursor
	r.Expiries.Checked(ExpiryCheck{Sub: 1, TTL: true}, r.now, Never)
	check(4000 + minCheckInterval)
	// A new leader or a restart rechecks only the cursors whose backlog may expire.
	r.Reschedule(nil)
	if got := r.dueForTTL(r.now); fmt.Sprint(got) != "[1 2]" {
		t.Errorf("Due() = %v", got)
	}
	r.checkRestore()
	if got := r.dueForTTL(r.now); fmt.Sprint(got) != "[1 2]" {
		t.Errorf("Due() = %v", got)
	}
	// A cursor that has acknowledged all expiring messages needs no check.
	head := r.feed("a").Head
	r.ack(1, Range{From: 1, Through: head.Seq, After: head.Totals})
	if got := r.dueForTTL(r.now); fmt.Sprint(got) != "[2]" {
		t.Errorf("Due() = %v", got)
	}
	r.mustApply(Command{DeleteCursor: []uint64{2}})
	if got := r.dueForTTL(r.now); len(got) != 0 {
		t.Errorf("Due() = %v", got)
	}
	r.publishWithTTL(stream, "b", 1000)
	r.mustApply(Command{DeleteCursor: []uint64{3}}) // deleted while its feed is awake
	if got := r.dueForTTL(r.now + 1_000_000); len(got) != 0 {
		t.Errorf("Due() = %v", got)
	}
}

// dueForTTL returns the subscriptions whose TTL check is due.
func (r *replica) dueForTTL(now int64) (subs []uint64) {
	for _, check := range r.due(now, 100) {
		if check.TTL {
			subs = append(subs, check.Sub)
		}
	}
	slices.Sort(subs)
	return subs
}

func (r *replica) due(now int64, limit int) []ExpiryCheck {
	r.t.Helper()
	checks, err := r.Expiries.Due(now, limit)
	if err != nil || len(checks) > limit {
		r.t.Fatalf("got %d checks for a limit of %d: %v", len(checks), limit, err)
	}
	return checks
}

// Each rule keeps its own deadline, and each is checked when its own has passed.
func TestMaxAgeAndTTLShareOneSchedule(t *testing.T) {
	r := newReplica(t, openStore(t), 1)
	stream := r.openStream()
	r.createCursor(1, "a", model.Limits{MaxAgeMS: 5000})
	r.publishWithTTL(stream, "a", 3000)
	for _, step := range []struct {
		after, nextTTL int64
		want           ExpiryCheck
	}{
		{minCheckInterval, 8000, ExpiryCheck{Sub: 1, TTL: true}},
		{5000, 0, ExpiryCheck{Sub: 1, OverAge: true}},
	} {
		r.deadline(r.now + step.after)
		if got := r.due(r.now+step.after, 10); !slices.Equal(got, []ExpiryCheck{step.want}) {
			t.Fatalf("after %d ms: got %+v, want %+v", step.after, got, step.want)
		}
		r.Expiries.Checked(step.want, r.now+step.after, r.now+step.nextTTL)
	}
	if got := r.due(r.now+8000, 10); !slices.Equal(got, []ExpiryCheck{{Sub: 1, TTL: true}, {Sub: 1, OverAge: true}}) {
		t.Errorf("got %+v, want both rules", got)
	}
}

// Scans that handle only some of the due subscriptions still reach all of them, in order of deadline, and none twice
// before all.
func TestExpiryScanIsFair(t *testing.T) {
	const all, perScan = 100, 4
	r := newReplica(t, openStore(t), 1)
	stream := r.openStream()
	for sub := uint64(1); sub <= all; sub++ {
		r.createCursor(sub, "a", model.Limits{MaxAgeMS: 1000 + all - sub}) // the last subscription is due first
	}
	r.publish(stream, "a", 1)
	r.now += 10_000
	for round := range 3 {
		seen := map[uint64]bool{}
		for range all / perScan {
			r.now++
			for _, check := range r.due(r.now, 10)[:perScan] {
				if !check.OverAge || seen[check.Sub] {
					t.Fatalf("round %d: got %+v after %d others", round, check, len(seen))
				}
				if want := uint64(all - len(seen)); round == 0 && check.Sub != want {
					t.Fatalf("got subscription %d, want %d", check.Sub, want)
				}
				seen[check.Sub] = true
				r.Expiries.Checked(check, r.now, 0)
			}
		}
	}
	// Cursors may be deleted or changed between Due and Checked.
	r.now++
	checks := r.due(r.now, 3)
	limits := []SetLimits{{Sub: checks[1].Sub, Limits: model.Limits{MaxAgeMS: 3_600_000}}, {Sub: checks[2].Sub}}
	r.mustApply(Command{DeleteCursor: []uint64{checks[0].Sub}, SetLimits: limits})
	for _, check := range checks {
		r.Expiries.Checked(check, r.now, 0)
	}
	if got := r.due(r.now+1, all); len(got) != all-3 {
		t.Errorf("%d subscriptions are due, want all but three", len(got))
	}
}

// After a restart the ages are unknown. They are read in bounded steps.
func TestMaxAgeScanAfterRestartIsBounded(t *testing.T) {
	const all, page = 100, 10
	r := newReplica(t, openStore(t), 1)
	stream := r.openStream()
	for sub := uint64(1); sub <= all; sub++ {
		address := fmt.Sprint("a", sub)
		r.createCursor(sub, address, model.Limits{MaxAgeMS: 3_600_000})
		r.publish(stream, address, 1)
	}
	r.restart()
	for scan := range 2 * all / page { // one check for each rule
		checks := r.due(r.now, page)
		if len(checks) != page || slices.ContainsFunc(checks, func(c ExpiryCheck) bool { return c.OverAge }) {
			t.Fatalf("scan %d: got %+v, want %d early deadlines", scan, checks, page)
		}
		for _, check := range checks {
			r.Expiries.Checked(check, r.now, Never)
		}
	}
	r.deadline(r.now + time.Hour.Milliseconds())
}

// Oldest tightens the tracker's bound.
func TestOldestTightensAgeBound(t *testing.T) {
	r := newReplica(t, openStore(t), 1)
	stream := r.openStream()
	r.createCursor(1, "a", model.Limits{MaxAgeMS: 3_600_000})
	r.createCursor(2, "a", model.Limits{})
	began := r.now
	r.now += 1000
	r.publish(stream, "a", 1)
	if at := r.Expiries.oldestBound(r.cursors[1]); at > began || r.Expiries.oldestBound(r.cursors[2]) != 0 {
		t.Errorf("bounds are %d and %d before any read", at, r.Expiries.oldestBound(r.cursors[2]))
	}
	for sub := uint64(1); sub <= 2; sub++ {
		if _, ok, err := r.Oldest(sub); !ok || err != nil {
			t.Fatal(ok, err)
		}
	}
	if at := r.Expiries.oldestBound(r.cursors[1]); at != r.now || r.Expiries.oldestBound(r.cursors[2]) != 0 {
		t.Errorf("bounds are %d and %d, want %d and 0", at, r.Expiries.oldestBound(r.cursors[2]), r.now)
	}
	r.deadline(r.now + time.Hour.Milliseconds())
}
