package meta

import (
	"cmp"
	"maps"
	"slices"

	"github.com/posthouse/posthouse/raft/clustertime"
	"github.com/posthouse/posthouse/waypoint/model"
)

// applyResult is what Apply tells the proposer of a command.
type applyResult struct {
	Index    uint64
	Time     int64
	epoch    uint64 // after the command
	outcomes []outcome
	err      error // nothing was applied: the bytes make no sense
}

// outcomeCode says whether an operation did what it says.
type outcomeCode uint8

const (
	codeOK        outcomeCode = iota // it did, or it had been done before
	codeNotFound                     // there is no such subscription, or it is not in the state for it
	codeNameTaken                    // the names belong to Outcome.ID already
	codeStale                        // a newer link, period or entry has come before
	codeTooEarly                     // its time has not come
)

// outcome is what became of one operation.
type outcome struct {
	code     outcomeCode
	id       uint64   // create: the new subscription, or whose the names are
	gen      uint64   // attach: the new generation
	previous routerID // attach: who had the link, if there still was one
}

// applyContext is one command being applied. It gathers which records have changed, so that each is written once.
type applyContext struct {
	*Machine
	index    uint64
	time     int64
	timeline *clustertime.Timeline
	made     int // subscriptions made by this entry so far

	headerChanged, policyChanged, slotsChanged bool

	changedSubs     map[uint64]struct{}
	changedCaptures map[string]struct{}
	changedRouters  map[routerID]struct{}
}

// change takes a subscription out of all indexes, has it changed and enters it again. What is Active was handed out, so a copy
// takes its place.
func (a *applyContext) change(id uint64, fn func(s *Subscription)) {
	s := *a.subs[id]
	a.removeFromIndexes(a.subs[id])
	fn(&s)
	a.subs[id] = &s
	a.Machine.addToIndexes(&s)
	a.touch(id)
}

func (a *applyContext) touch(id uint64) {
	if a.changedSubs == nil {
		a.changedSubs = map[uint64]struct{}{}
	}
	a.changedSubs[id] = struct{}{}
}

func (a *applyContext) touchRouter(h routerID) {
	if a.changedRouters == nil {
		a.changedRouters = map[routerID]struct{}{}
	}
	a.changedRouters[h] = struct{}{}
}

// newEpoch makes this entry the epoch.
func (a *applyContext) newEpoch() {
	a.header.epoch = a.index
	a.headerChanged = true
}

// noteCapture writes down that the capture of an address has appeared or vanished.
func (a *applyContext) noteCapture(address string) {
	a.newEpoch()
	if a.changedCaptures == nil {
		a.changedCaptures = map[string]struct{}{}
	}
	a.changedCaptures[address] = struct{}{}
	a.interestLog = append(a.interestLog, interestChange{a.index, address})
	if over := len(a.interestLog) - maxInterestLog; over > 0 {
		a.trimmedEpoch = a.interestLog[over-1].epoch
		a.interestLog = slices.Delete(a.interestLog, 0, over)
	}
}

// write puts what has changed into the batch, in the order of keys.
func (a *applyContext) write(w writer) {
	var k, v []byte
	if a.headerChanged {
		w.Set(AppendMetaKey(nil, MetaHeader), a.header.append(nil))
	}
	if a.policyChanged {
		w.Set(AppendMetaKey(nil, MetaPolicy), appendPolicy(nil, a.encodedPolicy))
	}
	if a.slotsChanged {
		w.Set(AppendMetaKey(nil, MetaSlots), a.slots.append(nil))
	}
	for _, id := range slices.Sorted(maps.Keys(a.changedSubs)) {
		k = AppendSubscriptionKey(k[:0], id)
		if s := a.subs[id]; s != nil {
			v = s.append(v[:0])
			w.Set(k, v)
		} else {
			w.Delete(k)
		}
	}
	for _, address := range slices.Sorted(maps.Keys(a.changedCaptures)) {
		k = AppendCaptureKey(k[:0], address)
		if c := a.interests[address]; c != nil {
			v = c.append(v[:0])
			w.Set(k, v)
		} else {
			w.Delete(k)
		}
	}
	for _, h := range slices.SortedFunc(maps.Keys(a.changedRouters), compareRouters) {
		k = AppendRouterKey(k[:0], h.Router, h.Incarnation)
		if r := a.routers[h]; r != nil {
			v = r.append(v[:0])
			w.Set(k, v)
		} else {
			w.Delete(k)
		}
	}
}

func compareRouters(a, b routerID) int {
	return cmp.Or(cmp.Compare(a.Router, b.Router), cmp.Compare(a.Incarnation, b.Incarnation))
}

func (o *seed) apply(a *applyContext) outcome {
	policy, err := model.DecodePolicy(o.policy)
	if a.header.seeded || err != nil {
		return outcome{code: codeStale}
	}
	a.header.seeded = true
	a.slots, a.slotsChanged = o.slots, true
	a.setPolicy(policy, o.policy)
	return outcome{}
}

func (o *setPolicy) apply(a *applyContext) outcome {
	policy, err := model.DecodePolicy(o.policy)
	switch {
	case err != nil:
		return outcome{code: codeNotFound}
	case o.based && o.base != policyVersion(a.encodedPolicy):
		return outcome{code: codeStale}
	}
	if !samePolicy(a.encodedPolicy, o.policy) {
		a.setPolicy(policy, o.policy)
	}
	return outcome{}
}

func (a *applyContext) setPolicy(policy *model.Policy, raw []byte) {
	a.policy, a.encodedPolicy, a.policyChanged, a.policyEpoch = policy, raw, true, a.index
	a.newEpoch()
}
