package meta

import (
	"bytes"
	"fmt"
	"maps"
	"slices"

	"github.com/posthouse/posthouse/raft/clustertime"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// applyResult is what Apply returns to the proposer of a command.
type applyResult struct {
	epoch    uint64    // the epoch (version of the state that routers copy) after the command
	outcomes []outcome // in the order of the operations
	err      error     // the command is malformed, and nothing was applied
}

// outcome is the result of one operation. Every operation checks its own preconditions, and changes nothing if a precondition
// fails. All replicas reach the same result, so the leader may safely propose on the basis of stale state.
type outcome struct {
	code outcomeCode
	id   uint64 // For MetaCreate, id is the new subscription or, with codeNameTaken, the subscription that has the name.
	// gen is the subscription's generation after a MetaAttach or MetaRemove.
	gen      uint64
	previous routerID // for MetaAttach and MetaRemove: the router that had the link, if any
	moved    []string // For MetaSetPolicy with codeInUse, moved lists the addresses that would move to another shard.
}

type outcomeCode uint8

const (
	codeOK        outcomeCode = iota // applied, by this operation or earlier
	codeNotFound                     // the subject does not exist, or is in the wrong state
	codeNameTaken                    // another subscription has the name
	codeStale                        // the state has changed since the leader decided, e.g. a newer link has attached
	codeTooEarly                     // a deadline has not been reached, or this log entry cannot create any more subscriptions
	codeInUse                        // existing subscriptions forbid the change
)

// applyContext applies one command. It tracks which records have changed, so that each record is written only once.
type applyContext struct {
	*Machine
	index    uint64 // the log entry's index
	time     int64  // the log entry's time
	timeline *clustertime.Timeline
	created  int // the number of subscriptions that the entry has created so far; part of the next ID (subscriptionID)

	headerChanged, policyChanged, authChanged, editsChanged, slotsChanged bool

	changedSubs       set[uint64]
	changedInterests  set[string]
	changedTombstones set[string]
	changedExchanges  set[string]
	changedRouters    set[routerID]
}

// set is a set whose zero value is empty and ready for use.
type set[K comparable] map[K]struct{}

func (s *set[K]) add(key K) {
	if *s == nil {
		*s = set[K]{}
	}
	(*s)[key] = struct{}{}
}

func (s set[K]) has(key K) bool {
	_, found := s[key]
	return found
}

func (a *applyContext) applyOp(o op) outcome {
	switch o := o.(type) {
	case *pb.MetaSeed:
		return a.seed(o)
	case *pb.MetaSetPolicy:
		return a.setPolicy(o)
	case *pb.MetaSetAuth:
		return a.setAuth(o)
	case *pb.MetaRegisterRouter:
		return a.registerRouter(routerOf(o))
	case *pb.MetaExpireLease:
		return a.expireLease(routerOf(o))
	case *pb.MetaForgetRouter:
		return a.forgetRouter(routerOf(o))
	case *pb.MetaReportLoss:
		return a.reportLoss(o)
	case *pb.MetaAckLoss:
		return a.ackLoss(o)
	case *pb.MetaCreate:
		return a.create(o)
	case *pb.MetaAddInterest:
		return a.addInterest(o)
	case *pb.MetaActivate:
		return a.activate(o)
	case *pb.MetaAttach:
		return a.attach(o)
	case *pb.MetaDetach:
		return a.detach(o)
	case *pb.MetaSetInUse:
		return a.setInUse(o)
	case *pb.MetaRequestEnd:
		return a.requestEnd(o)
	case *pb.MetaSetLimits:
		return a.setLimits(o)
	case *pb.MetaAdjustLimits:
		return a.adjustLimits(o)
	case *pb.MetaLimitsApplied:
		return a.limitsApplied(o)
	case *pb.MetaHandOver:
		return a.handOver(o)
	case *pb.MetaShare:
		return a.share(o)
	case *pb.MetaBeginRebind:
		return a.beginRebind(o)
	case *pb.MetaFinishRebind:
		return a.finishRebind(o)
	case *pb.MetaExpire:
		return a.expire(o)
	case *pb.MetaRemove:
		return a.remove(o)
	case *pb.MetaUndelete:
		return a.undelete(o)
	case *pb.MetaPurge:
		return a.purge(o)
	case *pb.MetaRetireQueue:
		return a.retireQueue(o)
	case *pb.MetaRemoveInterest:
		return a.removeInterest(o)
	case *pb.MetaFinishRemoval:
		return a.finishRemoval(o)
	case *pb.MetaExpireTombstone:
		return a.expireTombstone(o)
	case *pb.MetaSetExchange:
		return a.setExchange(o)
	case *pb.MetaRenew:
		return a.renew(o)
	case *pb.MetaAdopt:
		return a.adopt(o)
	case *pb.MetaRecover:
		return a.recover(o)
	}
	panic(fmt.Sprintf("meta: no handler for operation %T", o))
}

// update replaces a subscription with a copy that fn has modified, and updates the indexes. The original is not modified, because
// readers may still hold it.
func (a *applyContext) update(id uint64, fn func(s *Subscription)) {
	s := *a.subs[id]
	before := map[string]rpc.Subscribers{}
	addresses := s.interestAddresses()
	for _, address := range addresses {
		before[address] = a.subscribers.of(address)
	}
	old := a.subs[id]
	a.removeFromIndexes(old)
	fn(&s)
	a.subs[id] = &s
	a.addToIndexes(&s)
	a.changedSubs.add(id)
	if old.Identity.Bound && s.State != old.State {
		// A queue that is bound to an exchange may take or release its name when its state changes. Routers track these names,
		// and learn of the change from the interest log.
		a.logInterestChange(old.queueAddress())
	}
	for _, address := range addresses {
		if a.subscribers.of(address) != before[address] {
			a.logInterestChange(address)
		}
	}
}

func (a *applyContext) startEpoch() {
	a.header.Epoch = a.index
	a.headerChanged = true
}

// logInterestChange records a change to an address's interest (whether, and for whom, its messages must be stored), and starts a
// new epoch. Routers catch up from the log of these changes.
func (a *applyContext) logInterestChange(address string) {
	a.logChange(interestChange{address: address})
}

func (a *applyContext) logChange(change interestChange) {
	a.startEpoch()
	change.epoch = a.index
	a.interestLog = append(a.interestLog, change)
	a.interestLogBytes += change.bytes()
	for a.interestLogBytes > maxInterestLogBytes {
		oldest := a.interestLog[0]
		// Trim the oldest change. A router that still needs it gets the full state instead; see deltaSince.
		a.trimmedEpoch = oldest.epoch
		a.interestLogBytes -= oldest.bytes()
		a.interestLog = a.interestLog[1:]
	}
}

// write writes the changed records, in a deterministic order.
func (a *applyContext) write(w writer) {
	if a.headerChanged {
		w.Set([]byte{prefixHeader}, encodeRecord(a.header))
	}
	if a.policyChanged {
		w.Set([]byte{prefixPolicy}, encodeRecord(&pb.MetaPolicyRecord{MinVersion: pb.BaseVersion, Policy: a.encodedPolicy}))
	}
	if a.authChanged {
		w.Set([]byte{prefixAuth}, encodeRecord(&pb.MetaAuthRecord{MinVersion: pb.BaseVersion, State: a.encodedAuth}))
	}
	if a.editsChanged {
		w.Set([]byte{prefixEdits}, encodeRecord(&pb.MetaEditsRecord{MinVersion: pb.BaseVersion, Ids: a.edits}))
	}
	if a.slotsChanged {
		w.Set([]byte{prefixSlots}, encodeRecord(&pb.MetaSlotsRecord{MinVersion: pb.BaseVersion, Slots: a.slots[:]}))
	}
	for _, id := range slices.Sorted(maps.Keys(a.changedSubs)) {
		if s := a.subs[id]; s != nil {
			w.Set(subscriptionKey(id), encodeRecord(s.record()))
		} else {
			w.Delete(subscriptionKey(id))
		}
	}
	for _, address := range slices.Sorted(maps.Keys(a.changedInterests)) {
		if interest := a.interests[address]; interest != nil {
			w.Set(interestKey(address), encodeRecord(interest))
		} else {
			w.Delete(interestKey(address))
		}
	}
	for _, address := range slices.Sorted(maps.Keys(a.changedTombstones)) {
		if t := a.tombstones[address]; t != nil {
			w.Set(tombstoneKey(address), encodeRecord(t))
		} else {
			w.Delete(tombstoneKey(address))
		}
	}
	for _, name := range slices.Sorted(maps.Keys(a.changedExchanges)) {
		if x := a.exchanges[name]; x != nil {
			w.Set(exchangeKey(name), encodeRecord(x))
		} else {
			w.Delete(exchangeKey(name))
		}
	}
	for _, id := range slices.SortedFunc(maps.Keys(a.changedRouters), compareRouters) {
		if r := a.routers[id]; r != nil {
			w.Set(routerKey(id), encodeRecord(r))
		} else {
			w.Delete(routerKey(id))
		}
	}
}

func (a *applyContext) seed(o *pb.MetaSeed) outcome {
	policy, err := model.DecodePolicy(o.Policy)
	if a.header.Seeded || err != nil {
		return outcome{code: codeStale}
	}
	a.header.Seeded = true
	a.slots = Slots(o.Slots)
	a.slotsChanged = true
	a.installPolicy(policy, o.Policy)
	return outcome{}
}

func (a *applyContext) setPolicy(o *pb.MetaSetPolicy) outcome {
	policy, err := model.DecodePolicy(o.Policy)
	switch {
	case err != nil:
		return outcome{code: codeNotFound}
	case a.edits.contains(o.EditId):
		// The edit has already been applied. This operation is a retry that was proposed while the first attempt was in flight.
		return outcome{}
	case o.BaseVersion != "" && o.BaseVersion != policyVersion(a.encodedPolicy):
		// The compare-and-set has failed. An empty BaseVersion overwrites any policy.
		return outcome{code: codeStale}
	}
	if moved := a.movedByLocked(policy, nil); len(moved) > 0 {
		// Stored messages do not move between shards, so an address with a subscription must keep its shard.
		return outcome{code: codeInUse, moved: moved}
	}
	a.recordEdit(o.EditId)
	// An unchanged policy starts no epoch, so routers have nothing to acknowledge.
	if !bytes.Equal(a.encodedPolicy, o.Policy) {
		a.installPolicy(policy, o.Policy)
	}
	return outcome{}
}

func (a *applyContext) installPolicy(policy *model.Policy, encoded []byte) {
	a.usePolicy(policy)
	a.encodedPolicy = encoded
	a.policyChanged = true
	a.policyEpoch = a.index
	a.startEpoch()
	a.deleteNonQueueTombstones()
}
