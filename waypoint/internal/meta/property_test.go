package meta

import (
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/test/harness/testenv"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// randomOp returns an operation whose preconditions may or may not hold.
func randomOp(rnd *rand.Rand, m *Machine) op {
	id := func() uint64 {
		if ids := slices.Sorted(maps.Keys(m.subs)); len(ids) > 0 && rnd.IntN(20) > 0 {
			return ids[rnd.IntN(len(ids))]
		}
		return subscriptionID(uint64(rnd.IntN(50)), 0)
	}
	router := routerID{fmt.Sprintf("r%d", rnd.IntN(4)), uint64(rnd.IntN(2))}
	address := fmt.Sprintf("a%d", rnd.IntN(6))
	limits := model.Limits{MaxMessages: uint64(1 + rnd.IntN(3)), MaxBytes: []uint64{1, 1 << 40, model.Unlimited}[rnd.IntN(3)]}
	switch rnd.IntN(27) {
	case 0:
		return newQueue(new(model.Policy), address, "anna")
	case 1, 2:
		c := creation(fmt.Sprintf("s%d", rnd.IntN(12)), address)
		c.Limits = limits.Encode()
		if current, _ := m.find(c.Identity); current != nil && rnd.IntN(3) > 0 {
			c.Replaces = current.ID
		}
		c.Terminus = &pb.Terminus{ExpiryPolicy: []string{"never", "link-detach", ""}[rnd.IntN(3)], Timeout: uint32(rnd.IntN(10))}
		return c
	case 3, 4:
		return &pb.MetaAddInterest{Id: id(), ShardLimitsVersion: uint64(rnd.IntN(1000))}
	case 5, 6:
		return &pb.MetaActivate{Id: id()}
	case 7:
		return &pb.MetaAttach{Id: id(), Router: router.Router, Incarnation: router.Incarnation, Terminus: &pb.Terminus{ExpiryPolicy: "link-detach", Timeout: 3}}
	case 8:
		return &pb.MetaDetach{Id: id(), Gen: uint64(rnd.IntN(3)), Event: uint32(detachEvent(1 + rnd.IntN(3)))}
	case 9:
		return &pb.MetaSetLimits{Id: id(), OperatorLimits: limits.Encode(), ClientLimits: limits.Encode(), Limits: limits.Encode()}
	case 19:
		return &pb.MetaAdjustLimits{Id: id(), Limits: limits.Encode()}
	case 10:
		return &pb.MetaLimitsApplied{Id: id(), Version: uint64(rnd.IntN(1000))}
	case 11:
		return &pb.MetaExpire{Id: id()}
	case 12:
		return &pb.MetaRemove{Id: id(), Gen: uint64(rnd.IntN(2)), Reason: "random"}
	case 13, 14:
		return &pb.MetaRemoveInterest{Id: id()}
	case 15:
		return &pb.MetaFinishRemoval{Id: id()}
	case 16:
		return registerOp(router)
	case 17:
		if rnd.IntN(3) == 0 {
			return forgetOp(router)
		}
		return expireLeaseOp(router)
	case 21:
		return &pb.MetaRemove{Id: id(), Reason: "random", UndeleteMs: int64(rnd.IntN(20_000))}
	case 22:
		return &pb.MetaActivate{Id: id(), UndeleteMs: int64(rnd.IntN(2) * 10_000)}
	case 23:
		return &pb.MetaUndelete{Id: id(), Identity: creation(fmt.Sprintf("s%d", rnd.IntN(12)), "").Identity}
	case 24:
		return &pb.MetaPurge{Id: id(), EarlyReason: []string{"", "early"}[rnd.IntN(2)]}
	case 20:
		return &pb.MetaExpireTombstone{Address: address}
	case 25:
		return randomPolicy(rnd, m)
	case 18:
		return &pb.MetaAckLoss{Id: id(), Loss: rpc.PartitionLoss{UpperBound: uint64(rnd.IntN(9)), PendingNodes: uint64(rnd.IntN(3))}.Proto()}
	}
	return &pb.MetaReportLoss{Router: router.Router, Incarnation: router.Incarnation, Period: uint64(rnd.IntN(9)), Counts: []*pb.AddressCount{{Address: address, Messages: 2}}, Other: 1}
}

// randomPolicy returns one of a few policies, so that they repeat. Some are invalid, or have a stale base version.
func randomPolicy(rnd *rand.Rand, m *Machine) *pb.MetaSetPolicy {
	policy := model.Policy{Rules: []model.Rule{{Pattern: fmt.Sprintf("a%d", rnd.IntN(2)), Type: []model.AddressType{model.Queue, model.Topic, ""}[rnd.IntN(3)]}}}
	if rnd.IntN(2) == 0 {
		policy.Default.Caps.MaxMessages = uint64(1 + rnd.IntN(2))
	}
	o := &pb.MetaSetPolicy{Policy: policy.Encode(), EditId: rnd.Uint64N(100)} // some are retries
	if rnd.IntN(2) == 0 {
		_, raw := m.Policy()
		o.BaseVersion = policyVersion(raw)
	}
	switch rnd.IntN(10) {
	case 0:
		o.BaseVersion = "another"
	case 1:
		o.Policy = (&model.Policy{Default: model.Rule{Isolated: "perhaps"}}).Encode()
	}
	return o
}

// Under random commands the invariants hold, the records match the memory, a second replica stays equal, and a router
// that applies the deltas has the current interests and policy.
func TestRandomCommandsKeepInvariantsAndReplicasEqual(t *testing.T) {
	testenv.Slow(t)
	for s := range testenv.Seeds(8) {
		t.Run(fmt.Sprint("seed ", s), func(t *testing.T) {
			rnd := rand.New(rand.NewPCG(s, 1))
			l, twin := newLog(t), newLog(t)
			follower := follower{set: map[string]string{}}
			// The comparisons at the end need a subscription in each state, which some seeds reach late.
			const minCommands, maxCommands = 600, 6000
			for n := 0; n < minCommands || !hasEachState(l.m); n++ {
				if n == maxCommands {
					t.Fatalf("the run exercised too little: %v", l.m.countByState())
				}
				ops := make([]op, 1+rnd.IntN(4))
				for i := range ops {
					ops[i] = randomOp(rnd, l.m)
				}
				l.applyAll(ops...)
				twin.applyAll(ops...)
				if rnd.IntN(3) == 0 {
					follower.follow(t, l.m)
				}
				if rnd.IntN(50) == 0 {
					// A restart discards the interest log. The follower must still miss no change.
					if err := l.m.Restore(); err != nil {
						t.Fatal(err)
					}
					if err := l.m.checkInvariants(); err != nil {
						t.Fatal(err)
					}
				}
			}
			if got, want := dump(t, twin.m), dump(t, l.m); got != want {
				t.Errorf("two replicas differ:\n%s\n%s", got, want)
			}
			if got, want := dump(t, l.restored()), dump(t, l.m); got != want {
				t.Errorf("restored:\n%s\nwant:\n%s", got, want)
			}
		})
	}
}

// hasEachState reports whether m has subscriptions that are being created, active, and being removed.
func hasEachState(m *Machine) bool {
	counts := m.countByState()
	return counts[Creating] > 0 && counts[Active] > 0 && counts[Removing] > 0
}

// follower is a router's copy of the interests and the policy.
type follower struct {
	epoch  uint64
	set    map[string]string // what each address is
	policy string
}

// follow applies the delta since the follower's epoch and checks the result.
func (f *follower) follow(t *testing.T, m *Machine) {
	t.Helper()
	d := m.deltaSince(f.epoch)
	if d.full {
		clear(f.set)
	}
	for _, a := range d.add {
		f.set[a] = "stored"
	}
	for _, a := range d.queues {
		f.set[a] = "queue"
	}
	for _, a := range d.tombstones {
		f.set[a] = "tombstone"
	}
	for _, a := range d.remove {
		delete(f.set, a) // it may have been added and removed since
	}
	if d.policy != nil {
		f.policy = string(d.policy)
	}
	want := map[string]string{}
	for address := range m.tombstones {
		want[address] = "tombstone"
	}
	for address, interest := range m.listInterests() {
		if interest.Queues > 0 {
			want[address] = "queue"
		} else if want[address] == "" {
			want[address] = "stored"
		}
	}
	if !maps.Equal(f.set, want) {
		t.Fatalf("follower from epoch %d: got interests %v, want %v", f.epoch, f.set, want)
	}
	if _, raw := m.Policy(); f.policy != string(raw) {
		t.Fatalf("follower from epoch %d: got policy %q, want %q", f.epoch, f.policy, raw)
	}
	f.epoch = d.epoch
}

func TestTrimmedInterestLogYieldsFullState(t *testing.T) {
	l := newLog(t)
	at := l.m.Epoch()
	a := &applyContext{Machine: l.m, index: at}
	for i := range 3000 {
		a.logInterestChange(fmt.Sprintf("%01000d", i))
	}
	l.active("orders", "a")
	if d := l.m.deltaSince(at - 1); !d.full || len(d.add) != 1 {
		t.Errorf("%+v", d)
	}
	if d := l.m.deltaSince(l.m.Epoch()); d.full || len(d.add) != 0 {
		t.Errorf("%+v", d)
	}
	if len(l.m.interestLog)*1000 > maxInterestLogBytes {
		t.Error("the interest log exceeds its bound")
	}
}
