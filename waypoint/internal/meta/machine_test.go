package meta

import (
	"fmt"
	"maps"
	"slices"
	"strings"
	"testing"

	"google.golang.org/protobuf/proto"

	"github.com/posthouse/posthouse/raft/clustertime"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// memory is an in-memory key space. It implements writer and Scanner.
type memory struct {
	m map[string]string
}

func newMemory() *memory { return &memory{m: map[string]string{}} }

func (s *memory) Set(k, v []byte) { s.m[string(k)] = string(v) }
func (s *memory) Delete(k []byte) { delete(s.m, string(k)) }
func (s *memory) Scan(_, _ []byte, fn func(k, v []byte) bool) error {
	for _, k := range slices.Sorted(maps.Keys(s.m)) {
		if !fn([]byte(k), []byte(s.m[k])) {
			break
		}
	}
	return nil
}

// testLog applies commands to a Machine, in entries that are one second apart, and checks the invariants after each.
type testLog struct {
	t     testing.TB
	m     *Machine
	state *memory
	index uint64
	time  int64
}

func newLog(t testing.TB) *testLog {
	state := newMemory()
	m := NewMachine(MachineConfig{State: state, Fatal: func(msg string, err error) { t.Fatalf("fatal: %s: %v", msg, err) }})
	l := &testLog{t: t, m: m, state: state, time: 1_000_000}
	policy := model.Policy{}
	l.apply(&pb.MetaSeed{Policy: policy.Encode(), Slots: spreadSlots(3)})
	return l
}

func (l *testLog) applyAll(ops ...op) []outcome {
	l.t.Helper()
	data := mustEncode(l.t, ops...)
	l.index++
	l.time += 1000
	r := l.m.apply(l.state, l.index, l.time, nil, data)
	if r.err != nil {
		l.t.Fatal(r.err)
	}
	if err := l.m.checkInvariants(); err != nil {
		l.t.Fatalf("after entry %d: %v", l.index, err)
	}
	return r.outcomes
}

func (l *testLog) apply(o op) outcome {
	l.t.Helper()
	return l.applyAll(o)[0]
}

func (l *testLog) want(o op, code outcomeCode) outcome {
	l.t.Helper()
	out := l.apply(o)
	if out.code != code {
		l.t.Fatalf("%T: got code %d, want %d", o, out.code, code)
	}
	return out
}

func (l *testLog) sub(id uint64) *Subscription {
	l.t.Helper()
	s := l.m.sub(id)
	if s == nil {
		l.t.Fatalf("subscription %d is gone", id)
	}
	return s
}

// active creates and activates a subscription.
func (l *testLog) active(name, address string) uint64 {
	l.t.Helper()
	id := l.want(creation(name, address), codeOK).id
	l.want(&pb.MetaAddInterest{Id: id, ShardLimitsVersion: l.sub(id).LimitsVersion}, codeOK)
	l.want(&pb.MetaActivate{Id: id}, codeOK)
	return id
}

// listInterests returns a copy of the interests, by address.
func (m *Machine) listInterests() map[string]*pb.MetaInterestRecord {
	m.mu.RLock()
	defer m.mu.RUnlock()
	interests := map[string]*pb.MetaInterestRecord{}
	for address, interest := range m.interests {
		interests[address] = proto.CloneOf(interest)
	}
	return interests
}

func creation(name, address string) *pb.MetaCreate {
	return &pb.MetaCreate{Identity: &pb.Identity{Owner: "anna", Name: name}, Address: address, Limits: model.Limits{MaxMessages: 10}.Encode(), CreatedBy: "link"}
}

func dump(t testing.TB, m *Machine) string {
	t.Helper()
	var b strings.Builder
	if err := m.dump(&b); err != nil {
		t.Fatal(err)
	}
	return b.String()
}

// restored returns a new Machine that is restored from the records that l has written.
func (l *testLog) restored() *Machine {
	l.t.Helper()
	m := NewMachine(MachineConfig{State: l.state})
	if err := m.Restore(); err != nil {
		l.t.Fatal(err)
	}
	if err := m.checkInvariants(); err != nil {
		l.t.Fatalf("restored: %v", err)
	}
	return m
}

func TestSubscriptionStepsAreOrderedAndIdempotent(t *testing.T) {
	l := newLog(t)
	before := l.m.Epoch()
	id := l.want(creation("orders", "a"), codeOK).id
	if id != subscriptionID(l.index, 0) {
		t.Errorf("got ID %d from entry %d", id, l.index)
	}
	if got := l.m.Epoch(); got != before {
		t.Errorf("the creation moved the epoch to %d before any interest was added", got)
	}
	l.want(&pb.MetaActivate{Id: id}, codeNotFound) // not before its interest is added
	l.want(&pb.MetaAttach{Id: id}, codeNotFound)
	l.want(&pb.MetaAddInterest{Id: id, ShardLimitsVersion: l.sub(id).LimitsVersion}, codeOK)
	if s := l.sub(id); s.Epoch != l.index || l.m.Epoch() != l.index {
		t.Errorf("the subscription waits for epoch %d and the epoch is %d, want %d for both", s.Epoch, l.m.Epoch(), l.index)
	}
	epoch := l.m.Epoch()
	l.want(&pb.MetaAddInterest{Id: id, ShardLimitsVersion: 0}, codeOK) // idempotent
	if c := l.m.listInterests(); len(c) != 1 || c["a"].Count != 1 || l.m.Epoch() != epoch {
		t.Errorf("the interest was counted twice: %+v", c)
	}
	l.want(&pb.MetaActivate{Id: id}, codeOK)
	l.want(&pb.MetaActivate{Id: id}, codeOK)
	if s := l.sub(id); s.State != Active || s.ActivatedIndex != l.index-1 {
		t.Errorf("%+v", s)
	}
	l.want(&pb.MetaFinishRemoval{Id: id}, codeNotFound)
	l.want(&pb.MetaRemove{Id: id, Reason: "test"}, codeOK)
	if s, _ := l.m.find(&pb.Identity{Name: "orders"}); s != nil {
		t.Error("a removing subscription still has its name")
	}
	l.want(&pb.MetaFinishRemoval{Id: id}, codeNotFound) // not while it has an interest
	l.want(&pb.MetaActivate{Id: id}, codeNotFound)      // removal is final
	l.want(&pb.MetaRemoveInterest{Id: id}, codeOK)
	if s := l.sub(id); s.Epoch != l.index || s.HasInterest || len(l.m.listInterests()) != 0 {
		t.Errorf("%+v, interests %v", s, l.m.listInterests())
	}
	l.want(&pb.MetaRemoveInterest{Id: id}, codeOK)
	l.want(&pb.MetaFinishRemoval{Id: id}, codeOK)
	l.want(&pb.MetaFinishRemoval{Id: id}, codeOK)
	if l.m.count() != 0 || len(l.m.unfinished) != 0 || len(l.m.names) != 0 {
		t.Errorf("left over: %v %v", l.m.unfinished, l.m.names)
	}
}

// A second subscription on an address waits only for the epoch at which the interest appeared.
func TestInterestIsCounted(t *testing.T) {
	l := newLog(t)
	a := l.active("a", "x")
	appeared := l.m.Epoch()
	l.active("other", "y")
	b := l.want(creation("b", "x"), codeOK).id
	l.want(&pb.MetaAddInterest{Id: b, ShardLimitsVersion: 0}, codeOK)
	if got := l.sub(b).Epoch; got != appeared {
		t.Errorf("the second subscription waits for epoch %d, want %d", got, appeared)
	}
	before := l.m.Epoch()
	l.want(&pb.MetaRemove{Id: a}, codeOK)
	if got := l.m.deltaSince(before).subscribers; len(got) != 1 || got[0] != uint32(rpc.SoleSubscriber("b")) {
		t.Errorf("routers get the subscribers %v, want only b", got)
	}
	epoch := l.m.Epoch()
	l.want(&pb.MetaRemoveInterest{Id: a}, codeOK)
	if got := l.sub(a).Epoch; got != 0 || l.m.Epoch() != epoch {
		t.Errorf("removing one of two subscriptions waits for epoch %d; the epoch is %d", got, l.m.Epoch())
	}
	l.want(&pb.MetaRemove{Id: b}, codeOK)
	l.want(&pb.MetaRemoveInterest{Id: b}, codeOK)
	c := l.want(creation("c", "x"), codeOK).id
	l.want(&pb.MetaAddInterest{Id: c, ShardLimitsVersion: 0}, codeOK)
	if got := l.sub(c).Epoch; got != l.index {
		t.Errorf("the interest reappeared at epoch %d, want %d", got, l.index)
	}
}

func TestNamesAreUnique(t *testing.T) {
	l := newLog(t)
	id := l.active("orders", "a")
	if out := l.want(creation("orders", "a"), codeNameTaken); out.id != id {
		t.Errorf("taken by %d, want %d", out.id, id)
	}
	other := creation("orders", "a")
	other.Identity.Owner = "bert"
	l.want(other, codeOK) // each owner has its own names
	link := creation("", "a")
	link.Identity.ContainerId, link.Identity.LinkName = "orders", ""
	l.want(link, codeOK) // a container-id does not collide with a name
	outs := l.applyAll(creation("p", "a"), creation("p", "a"), creation("q", "a"))
	if outs[0].code != codeOK || outs[1].code != codeNameTaken || outs[1].id != outs[0].id || outs[2].id != subscriptionID(l.index, 1) {
		t.Errorf("in one entry: %+v", outs)
	}
}

func TestReplacementTakesEffectOnActivation(t *testing.T) {
	l := newLog(t)
	old := l.active("orders", "a")
	next := creation("orders", "b")
	next.Replaces = old
	id := l.want(next, codeOK).id
	if has, replacement := l.m.find(next.Identity); has.ID != old || replacement.ID != id {
		t.Fatalf("%+v %+v", has, replacement)
	}
	third := creation("orders", "c")
	third.Replaces = old
	if out := l.want(third, codeNameTaken); out.id != id {
		t.Errorf("taken by %d", out.id)
	}
	l.want(&pb.MetaAddInterest{Id: id, ShardLimitsVersion: 0}, codeOK)
	if l.sub(old).State != Active {
		t.Error("the old subscription ended before the new one was active")
	}
	l.want(&pb.MetaActivate{Id: id}, codeOK)
	if has, replacement := l.m.find(next.Identity); has.ID != id || replacement != nil || l.sub(old).State != Removing {
		t.Errorf("%+v %+v", has, replacement)
	}

	// Undoing a replacement leaves the old subscription unchanged.
	back := creation("orders", "a")
	back.Replaces = id
	undone := l.want(back, codeOK).id
	l.want(&pb.MetaRemove{Id: undone}, codeOK)
	if has, replacement := l.m.find(next.Identity); has == nil || has.ID != id || replacement != nil || has.State != Active {
		t.Errorf("%+v %+v", has, replacement)
	}
	gone := creation("nobody", "a")
	gone.Replaces = 12345
	l.want(gone, codeNotFound)
}

func TestAttachRaisesTheGenerationAndFencesOlderLinks(t *testing.T) {
	l := newLog(t)
	id := l.active("orders", "a")
	one, two := routerID{"r1", 1}, routerID{"r2", 7}
	if out := l.want(&pb.MetaAttach{Id: id, Router: one.Router, Incarnation: one.Incarnation}, codeOK); out.gen != 1 || out.previous != (routerID{}) {
		t.Errorf("%+v", out)
	}
	if out := l.want(&pb.MetaAttach{Id: id, Router: two.Router, Incarnation: two.Incarnation}, codeOK); out.gen != 2 || out.previous != one {
		t.Errorf("%+v", out)
	}
	l.want(&pb.MetaDetach{Id: id, Gen: 1, Event: uint32(linkDetached)}, codeStale)
	l.want(&pb.MetaDetach{Id: id, Gen: 2, Event: uint32(linkDetached)}, codeOK)
	if out := l.want(&pb.MetaAttach{Id: id, Router: one.Router, Incarnation: one.Incarnation}, codeOK); out.gen != 3 || out.previous != (routerID{}) {
		t.Errorf("attach after a detach: %+v", out)
	}
	l.want(&pb.MetaRemove{Id: id, Gen: 2}, codeStale)
	if l.sub(id).State != Active {
		t.Error("a stale link removed a subscription that another link had taken over")
	}
	if out := l.want(&pb.MetaRemove{Id: id, Gen: 3}, codeOK); out.previous != one {
		t.Errorf("%+v", out)
	}
}

func TestSubscriptionExpiresAsItsTerminusSays(t *testing.T) {
	for _, c := range []struct {
		policy string
		event  detachEvent
		ends   bool
	}{
		{"never", connectionClosed, false},
		{"link-detach", linkDetached, true},
		{"session-end", linkDetached, false},
		{"session-end", sessionEnded, true},
		{"", linkDetached, false}, // 3.5.3: the default is session-end
		{"", connectionClosed, true},
		{"connection-close", sessionEnded, false},
		{"connection-close", connectionClosed, true},
		{"connection-close", routerLost, true},
	} {
		t.Run(fmt.Sprintf("%q event %d", c.policy, c.event), func(t *testing.T) {
			l := newLog(t)
			terminus := &pb.Terminus{Durable: 1, ExpiryPolicy: c.policy, Timeout: 5}
			create := creation("orders", "a")
			create.Terminus = terminus
			id := l.want(create, codeOK).id
			l.want(&pb.MetaAddInterest{Id: id, ShardLimitsVersion: 0}, codeOK)
			l.want(&pb.MetaActivate{Id: id}, codeOK)
			router := routerID{"r", 1}
			l.want(registerOp(router), codeOK)
			l.want(&pb.MetaAttach{Id: id, Router: router.Router, Incarnation: router.Incarnation, Terminus: terminus}, codeOK)
			l.want(&pb.MetaExpire{Id: id}, codeStale) // attached
			if c.event == routerLost {
				l.want(expireLeaseOp(router), codeOK)
			} else {
				l.want(&pb.MetaDetach{Id: id, Gen: 1, Event: uint32(c.event)}, codeOK)
			}
			detachedAt := l.time
			if got := l.m.expired(detachedAt+4999, nil); len(got) != 0 {
				t.Errorf("expired 1 ms early: %v", got)
			}
			if got := l.m.expired(detachedAt+5000, nil); (len(got) == 1) != c.ends {
				t.Fatalf("expired after 5 s: %v, want %v", got, c.ends)
			}
			if !c.ends {
				return
			}
			l.want(&pb.MetaExpire{Id: id}, codeTooEarly) // the entry's time decides
			l.time = detachedAt + 5000
			l.want(&pb.MetaExpire{Id: id}, codeOK)
			if l.sub(id).State != Removing {
				t.Error("the subscription did not expire")
			}
		})
	}
}

// expires-after applies whatever the terminus says and however the link ended.
func TestExpiresAfterAppliesUnlessTheTerminusExpiresFirst(t *testing.T) {
	for _, c := range []struct {
		name     string
		terminus *pb.Terminus
		limit    uint64
		want     int64 // milliseconds after the detach; -1 for never
	}{
		{"limit only", &pb.Terminus{Durable: 2, ExpiryPolicy: "never"}, 5000, 5000},
		{"terminus is earlier", &pb.Terminus{Durable: 2, ExpiryPolicy: "link-detach", Timeout: 3}, 5000, 3000},
		{"limit is earlier", &pb.Terminus{Durable: 2, ExpiryPolicy: "link-detach", Timeout: 7}, 5000, 5000},
		{"terminus timer not started", &pb.Terminus{Durable: 2, ExpiryPolicy: "session-end"}, 5000, 5000},
		{"no limit", &pb.Terminus{Durable: 2, ExpiryPolicy: "never"}, model.Unlimited, -1},
		{"unset limit", &pb.Terminus{Durable: 2, ExpiryPolicy: "never"}, 0, -1},
	} {
		t.Run(c.name, func(t *testing.T) {
			l := newLog(t)
			create := creation("orders", "a")
			create.Terminus, create.Limits = c.terminus, model.Limits{ExpiresAfterMS: c.limit}.Encode()
			id := l.want(create, codeOK).id
			l.want(&pb.MetaAddInterest{Id: id, ShardLimitsVersion: 0}, codeOK)
			l.want(&pb.MetaActivate{Id: id}, codeOK)
			l.want(registerOp(routerID{"r", 1}), codeOK)
			l.want(&pb.MetaAttach{Id: id, Router: "r", Incarnation: 1}, codeOK)
			l.time += 100_000
			l.want(&pb.MetaDetach{Id: id, Gen: 1, Event: uint32(linkDetached)}, codeOK)
			detachedAt := l.time
			if got := l.m.expired(detachedAt+max(c.want, 1_000_000)-1, nil); (len(got) > 0) != (c.want > 0) {
				t.Errorf("expired: %v", got)
			}
			if c.want < 0 {
				return
			}
			m := l.restored() // a restored replica computes the same deadline
			if got := m.expired(detachedAt+c.want-1, nil); len(got) != 0 {
				t.Errorf("expired 1 ms early: %v", got)
			}
			if got := m.expired(detachedAt+c.want, nil); len(got) != 1 {
				t.Errorf("at the deadline: got %v, want one subscription", got)
			}
			l.time = detachedAt + c.want
			l.want(&pb.MetaExpire{Id: id}, codeOK)
		})
	}
}

// A clock jump expires a subscription only once the jump is confirmed.
func TestG01SubscriptionSurvivesAPendingClockJump(t *testing.T) {
	const hour = 3_600_000
	l := newLog(t)
	l.time = 1_700_000_000_000 // a jump from a date before 1980 only sets the clock
	c := creation("orders", "a")
	c.Terminus, c.Limits = neverExpiring(nil), model.Limits{ExpiresAfterMS: hour}.Encode()
	id := l.want(c, codeOK).id
	l.want(&pb.MetaAddInterest{Id: id, ShardLimitsVersion: 0}, codeOK)
	l.want(&pb.MetaActivate{Id: id}, codeOK)

	now := l.time + 1000
	pending := new(clustertime.Timeline).WithJump(clustertime.Jump{After: l.time, Size: 2 * hour, Seen: now})
	if got := l.m.expired(now, pending); len(got) != 0 {
		t.Errorf("expired while the jump is pending: %v", got)
	}
	if got := l.m.expired(now, pending.Confirm(now)); len(got) != 1 {
		t.Errorf("expired after the jump is confirmed: %v, want one", got)
	}
}

// expires-after counts from the link's detach, even if the session and the connection end later. Only a new link resets
// it.
func TestExpiresAfterCountsFromTheLink(t *testing.T) {
	l := newLog(t)
	create, router := creation("orders", "a"), routerID{"r", 1}
	create.Limits = model.Limits{ExpiresAfterMS: 5000}.Encode()
	id := l.want(create, codeOK).id
	l.want(&pb.MetaAddInterest{Id: id, ShardLimitsVersion: 0}, codeOK)
	l.want(&pb.MetaActivate{Id: id}, codeOK)
	l.want(registerOp(router), codeOK)
	for gen := uint64(1); gen <= 2; gen++ {
		l.want(&pb.MetaAttach{Id: id, Router: router.Router, Incarnation: router.Incarnation, Terminus: &pb.Terminus{ExpiryPolicy: "session-end", Timeout: 60}}, codeOK)
		l.time += 100_000
		l.want(&pb.MetaDetach{Id: id, Gen: gen, Event: uint32(linkDetached)}, codeOK)
		detachedAt := l.time
		for _, event := range []detachEvent{sessionEnded, connectionClosed} {
			l.time += 1000
			l.want(&pb.MetaDetach{Id: id, Gen: gen, Event: uint32(event)}, codeOK)
		}
		m := l.restored()
		if early, then := m.expired(detachedAt+4999, nil), m.expired(detachedAt+5000, nil); len(early) != 0 || len(then) != 1 {
			t.Errorf("link %d: expired 1 ms early: %v; at the deadline: %v", gen, early, then)
		}
	}
}

// The links of a lost router count as detached until it registers again.
func TestRegistrationRevivesLinks(t *testing.T) {
	l := newLog(t)
	id := l.active("orders", "a")
	router := routerID{"r", 1}
	l.want(registerOp(router), codeOK)
	l.want(&pb.MetaAttach{Id: id, Router: router.Router, Incarnation: router.Incarnation, Terminus: &pb.Terminus{Timeout: 1, ExpiryPolicy: "link-detach"}}, codeOK)
	l.want(expireLeaseOp(router), codeOK)
	if s := l.sub(id); s.DetachedAt != l.time || s.DetachEvent != routerLost {
		t.Errorf("%+v", s)
	}
	l.want(registerOp(router), codeOK)
	if s := l.sub(id); s.DetachedAt != 0 {
		t.Errorf("%+v", s)
	}
	l.want(&pb.MetaDetach{Id: id, Gen: 1, Event: uint32(linkDetached)}, codeOK)
	l.want(expireLeaseOp(router), codeOK)
	l.want(registerOp(router), codeOK)
	if s := l.sub(id); s.DetachedAt == 0 {
		t.Error("a detached link was revived by its router's registration")
	}
	l.want(forgetOp(router), codeStale)
	l.want(expireLeaseOp(router), codeOK)
	l.want(forgetOp(router), codeOK)
	if len(l.m.listRouters()) != 0 {
		t.Errorf("%v", l.m.listRouters())
	}
}

// A link may attach before its router is registered, or while it is lost. If the router never registers, the link must
// not keep the subscription alive.
func TestLinkOnAnUnregisteredRouterDoesNotPreventExpiry(t *testing.T) {
	l := newLog(t)
	id, router := l.active("orders", "a"), routerID{"r", 1}
	ends := func() bool { return len(l.m.expired(l.time+1000, nil)) == 1 }
	link := &pb.MetaAttach{Id: id, Router: router.Router, Incarnation: router.Incarnation, Terminus: &pb.Terminus{Timeout: 1, ExpiryPolicy: "link-detach"}}
	l.want(link, codeOK)
	if !ends() {
		t.Error("the link of an unregistered router prevents expiry")
	}
	l.want(registerOp(router), codeOK)
	if ends() {
		t.Error("the link counts as detached although its router is registered")
	}
	l.want(expireLeaseOp(router), codeOK)
	if out := l.want(link, codeOK); out.previous != router || !ends() {
		t.Errorf("the link of a lost router prevents expiry, or the previous router is not reported: %+v", out)
	}
}

func TestLossReportsAddUpOncePerAffectedSubscription(t *testing.T) {
	l := newLog(t)
	router, other := routerID{"r", 1}, routerID{"s", 1}
	l.applyAll(registerOp(router), registerOp(other))
	l.want(&pb.MetaReportLoss{Router: "t", Incarnation: 1, Period: 1}, codeNotFound)
	early := l.active("early", "a")
	l.want(expireLeaseOp(router), codeOK)
	id := l.active("orders", "a")
	elsewhere := l.active("elsewhere", "b")
	if g := l.sub(id).Losses; len(g) != 1 || g[0].routerID != router || g[0].Known {
		t.Errorf("created while a router was lost: %+v", g)
	}
	if g := l.sub(early).Losses; len(g) != 0 {
		t.Errorf("created before the router was lost: %+v", g)
	}
	l.want(&pb.MetaReportLoss{Router: router.Router, Incarnation: router.Incarnation, Period: 1, Counts: []*pb.AddressCount{{Address: "a", Messages: 10}}}, codeOK)
	if g := l.sub(id).Losses; g[0].Known || g[0].AtMost != 10 {
		t.Errorf("after a report from a router that is still lost: %+v", g)
	}
	l.want(registerOp(router), codeOK)
	report := &pb.MetaReportLoss{Router: router.Router, Incarnation: router.Incarnation, Period: 2, Counts: []*pb.AddressCount{{Address: "a", Messages: 5}, {Address: "c", Messages: 2}}, Other: 1}
	l.want(report, codeOK)
	l.want(report, codeStale) // repeated
	if g := l.sub(id).Losses; !g[0].Known || g[0].AtMost != 16 {
		t.Errorf("%+v", g)
	}
	if g := l.sub(early).Losses; len(g) != 1 || !g[0].Known || g[0].AtMost != 16 {
		t.Errorf("created earlier, on a reported address: %+v", g)
	}
	if g := l.sub(elsewhere).Losses; !g[0].Known || g[0].AtMost != 1 {
		t.Errorf("%+v", g)
	}
	// An acknowledgement never shrinks, is capped at the reported loss, and survives a restart.
	l.want(&pb.MetaAckLoss{Id: id, Loss: rpc.PartitionLoss{UpperBound: 10, PendingNodes: 1}.Proto()}, codeOK)
	l.want(&pb.MetaAckLoss{Id: id, Loss: rpc.PartitionLoss{UpperBound: 4}.Proto()}, codeOK)
	l.want(&pb.MetaAckLoss{Id: early, Loss: rpc.PartitionLoss{UpperBound: 1000}.Proto()}, codeOK)
	l.want(&pb.MetaAckLoss{Id: 99}, codeNotFound)
	for _, m := range []*Machine{l.m, l.restored()} {
		for id, want := range map[uint64]rpc.PartitionLoss{id: {UpperBound: 10, PendingNodes: 1}, early: {UpperBound: 16}, elsewhere: {}} {
			if s, _ := m.Subscription(id); s.AckedLoss != want {
				t.Errorf("subscription %d: got acknowledged loss %+v, want %+v", id, s.AckedLoss, want)
			}
		}
		if s, _ := m.Subscription(id); s.loss() != (rpc.PartitionLoss{UpperBound: 16}) {
			t.Errorf("got loss %+v, want at most 16", s.loss())
		}
		if atMost, unknown := m.totalLoss(); atMost != 33 || unknown != 0 {
			t.Errorf("got a total loss of %d and %d unknown, want 33 and 0", atMost, unknown)
		}
	}
	if messages, reports := l.m.lossTotals(); messages != 18 || reports != 2 {
		t.Errorf("%d messages in %d reports", messages, reports)
	}
	if r := l.m.listRouters()[0]; r.LossMessages != 18 || r.LossPeriods != 2 {
		t.Errorf("%+v", r)
	}
}

// Meta does not know edges or routers that started during a partition. Their reports reach subscriptions by address.
func TestG02UnknownRoutersLossReachesSubscriptionsByAddress(t *testing.T) {
	l := newLog(t)
	known := l.active("known", "a")
	epoch := l.m.Epoch()
	orders, other := l.active("orders", "b"), l.active("other", "c")
	want := func(when string, id uint64, want rpc.PartitionLoss) {
		t.Helper()
		if got := l.sub(id).loss(); got != want {
			t.Errorf("%s: %s missed %+v, want %+v", when, l.sub(id).Name(), got, want)
		}
	}
	counts := []*pb.AddressCount{{Address: "b", Messages: 2}}
	l.want(&pb.MetaReportLoss{Router: "edge", Incarnation: 1, Counts: counts}, codeOK)
	want("complete report", orders, rpc.PartitionLoss{UpperBound: 2})

	for incarnation := range uint64(3) {
		before := l.sub(orders).loss()
		l.want(&pb.MetaReportLoss{Router: "edge", Incarnation: 1 + incarnation, Counts: counts, Incomplete: true}, codeOK)
		want("crash", orders, rpc.PartitionLoss{UpperBound: before.UpperBound + 2, PendingNodes: 1})
		if now := l.sub(orders).loss(); before.Latest(now) != now || !now.Exceeds(before) {
			t.Errorf("a subscriber that knows %+v ignores %+v", before, now)
		}
	}
	want("crash", other, rpc.PartitionLoss{})

	l.want(&pb.MetaReportLoss{Router: "r", Incarnation: 1, Other: 5, Epoch: epoch}, codeOK)
	want("counts without an address", other, rpc.PartitionLoss{UpperBound: 5})
	want("counts without an address", known, rpc.PartitionLoss{})
}

func TestLossesOfManyRoutersAreMerged(t *testing.T) {
	l := newLog(t)
	lost := routerID{"away", 1}
	l.want(registerOp(lost), codeOK)
	l.want(expireLeaseOp(lost), codeOK)
	id := l.active("orders", "a")
	for incarnation := range uint64(100) {
		router := routerID{"r", incarnation + 1}
		l.want(registerOp(router), codeOK)
		l.want(&pb.MetaReportLoss{Router: router.Router, Incarnation: router.Incarnation, Period: 1, Counts: []*pb.AddressCount{{Address: "a", Messages: 2}}, Other: 1000, Epoch: l.m.Epoch()}, codeOK)
	}
	var sum uint64
	losses := l.sub(id).Losses
	for _, g := range losses {
		sum += g.AtMost
		if g.Known == (g.routerID == lost) {
			t.Errorf("%+v", g)
		}
	}
	if sum != 200 || len(losses) != maxLosses {
		t.Errorf("got %d messages in %d losses", sum, len(losses))
	}
}

func TestLimitsAreSentUntilTheShardHasThem(t *testing.T) {
	l := newLog(t)
	id := l.want(creation("orders", "a"), codeOK).id
	first := l.sub(id).LimitsVersion
	l.want(&pb.MetaSetLimits{Id: id, Limits: model.Limits{MaxMessages: 5}.Encode()}, codeOK) // while the cursor is being started
	l.want(&pb.MetaAddInterest{Id: id, ShardLimitsVersion: first}, codeOK)
	l.want(&pb.MetaActivate{Id: id}, codeOK)
	if s := l.sub(id); s.ShardLimitsVersion != first || s.LimitsVersion == first || !slices.Contains(l.m.listUnfinished(), id) {
		t.Errorf("the shard has outdated limits, but no step is pending: %+v", s)
	}
	l.want(&pb.MetaLimitsApplied{Id: id, Version: l.sub(id).LimitsVersion}, codeOK)
	l.want(&pb.MetaLimitsApplied{Id: id, Version: first}, codeOK) // stale
	if s := l.sub(id); s.ShardLimitsVersion != s.LimitsVersion || len(l.m.listUnfinished()) != 0 {
		t.Errorf("%+v", s)
	}
	l.want(&pb.MetaSetLimits{Id: id, Limits: model.Limits{MaxMessages: 5}.Encode(), ClientLimits: model.Limits{MaxMessages: 9}.Encode()}, codeOK)
	if s := l.sub(id); s.ShardLimitsVersion != s.LimitsVersion {
		t.Error("unchanged limits got a new version")
	}
}

func TestSeedAppliesOnceAndOnlyANewPolicyStartsAnEpoch(t *testing.T) {
	l := newLog(t)
	if !l.m.isSeeded() {
		t.Error("the machine is not seeded")
	}
	raw := (&model.Policy{Default: model.Rule{AllowReject: true}}).Encode()
	l.want(&pb.MetaSeed{Policy: raw, Slots: spreadSlots(5)}, codeStale)
	slots := l.m.Slots()
	if slots.Shard("x") != 1+uint32(rpc.Slot("x"))%3 {
		t.Error("a second seed changed the slots")
	}
	epoch := l.m.Epoch()
	l.want(&pb.MetaSetPolicy{Policy: raw}, codeOK)
	if p, _ := l.m.Policy(); !p.Default.AllowReject || l.m.Epoch() != l.index {
		t.Error("the policy is not in force, or did not start an epoch")
	}
	if d := l.m.deltaSince(epoch); d.full || string(d.policy) != string(raw) {
		t.Errorf("the delta from the previous epoch lacks the policy: %+v", d)
	}
	l.want(&pb.MetaSetPolicy{Policy: raw}, codeOK)
	if l.m.Epoch() == l.index {
		t.Error("an unchanged policy started an epoch")
	}
	l.want(&pb.MetaSetPolicy{Policy: (&model.Policy{Default: model.Rule{Isolated: "perhaps"}}).Encode()}, codeNotFound)
}

func TestRestoreRebuildsTheStateAndRefusesUnknownKeys(t *testing.T) {
	l := newLog(t)
	l.want(registerOp(routerID{"r", 1}), codeOK)
	l.want(expireLeaseOp(routerID{"r", 1}), codeOK)
	l.active("orders", "a")
	l.want(creation("half", "b"), codeOK)
	l.state.Set([]byte{0}, []byte("not a meta record"))
	if got, want := dump(t, l.restored()), dump(t, l.m); got != want {
		t.Errorf("got\n%s\nwant\n%s", got, want)
	}
	l.state.Set([]byte{'?'}, nil)
	if err := NewMachine(MachineConfig{State: l.state}).Restore(); err == nil {
		t.Error("Restore ignored an unknown key")
	}
}

// A router is dead unless its clients may still settle deliveries.
func TestRouterIsDeadUnlessItsClientsMayStillSettle(t *testing.T) {
	l := newLog(t)
	for _, router := range []routerID{{"live", 1}, {"partitioned", 1}, {"again", 1}, {"again", 2}, {"stopped", 1}} {
		l.apply(registerOp(router))
	}
	l.applyAll(expireLeaseOp(routerID{"partitioned", 1}), expireLeaseOp(routerID{"stopped", 1}), forgetOp(routerID{"stopped", 1}))
	all := []*pb.RouterIncarnation{{Router: "live", Incarnation: 1}, {Router: "partitioned", Incarnation: 1}, {Router: "again", Incarnation: 1}, {Router: "again", Incarnation: 2}, {Router: "stopped", Incarnation: 1}}
	if got, want := l.m.deadRouters(all), []*pb.RouterIncarnation{all[1], all[2], all[4]}; !slices.Equal(got, want) {
		t.Errorf("got dead routers %v, want %v", got, want)
	}
}
