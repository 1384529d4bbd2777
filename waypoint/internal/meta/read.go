package meta

import (
	"cmp"
	"maps"
	"math"
	"slices"
	"strings"

	"google.golang.org/protobuf/proto"

	"github.com/posthouse/posthouse/raft/clustertime"
	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
)

// sub returns the subscription with the given ID, or nil. The result is immutable: Apply replaces it instead of
// changing it.
func (m *Machine) sub(id uint64) *Subscription {
	m.mu.RLock()
	defer m.mu.RUnlock()
	return m.subs[id]
}

// find returns the subscription that has an identity's name, and the one that is being created to replace it.
// Either may be nil.
func (m *Machine) find(i *pb.Identity) (current, replacement *Subscription) {
	m.mu.RLock()
	defer m.mu.RUnlock()
	k := nameKeyOf(i)
	if id, ok := m.names[k]; ok {
		current = m.subs[id]
	}
	if id, ok := m.replacements[k]; ok {
		replacement = m.subs[id]
	}
	return current, replacement
}

// listSubscriptions returns at most limit subscriptions with IDs above after, in order.
func (m *Machine) listSubscriptions(after uint64, limit int) []*Subscription {
	return m.pageWhere(after, limit, func(*Subscription) bool { return true })
}

// pageWhere is listSubscriptions for those that match. It calls match with the lock held.
func (m *Machine) pageWhere(after uint64, limit int, match func(*Subscription) bool) []*Subscription {
	m.mu.RLock()
	defer m.mu.RUnlock()
	// A full listing calls this once per page, so it sorts only the IDs that may still belong to the page.
	var ids []uint64
	bound := uint64(math.MaxUint64)
	for id, s := range m.subs {
		if id <= after || id > bound || !match(s) {
			continue
		}
		if ids = append(ids, id); len(ids)/2 > limit {
			// Keep the lowest limit IDs. No ID above the first one that is dropped can belong to the page.
			slices.Sort(ids)
			ids, bound = ids[:limit], ids[limit]
		}
	}
	slices.Sort(ids)
	list := make([]*Subscription, min(limit, len(ids)))
	for i := range list {
		list[i] = m.subs[ids[i]]
	}
	return list
}

// subsWhere returns the matching subscriptions, in no particular order. It scans all of them, and calls match with the lock
// held.
func (m *Machine) subsWhere(match func(*Subscription) bool) (list []*Subscription) {
	m.mu.RLock()
	defer m.mu.RUnlock()
	for _, s := range m.subs {
		if match(s) {
			list = append(list, s)
		}
	}
	return list
}

func compareIDs(a, b *Subscription) int { return cmp.Compare(a.ID, b.ID) }

// ids returns the IDs of all subscriptions, in order.
func (m *Machine) ids() []uint64 {
	m.mu.RLock()
	defer m.mu.RUnlock()
	return slices.Sorted(maps.Keys(m.subs))
}

// countByState returns the number of subscriptions in each state.
func (m *Machine) countByState() map[State]int {
	m.mu.RLock()
	defer m.mu.RUnlock()
	counts := map[State]int{Deleted: len(m.deleted)}
	for id := range m.unfinished {
		if state := m.subs[id].State; state == Creating || state == Removing {
			counts[state]++
		}
	}
	counts[Active] = len(m.subs) - counts[Creating] - counts[Removing] - counts[Deleted]
	return counts
}

// count returns the number of subscriptions that are not deleted.
func (m *Machine) count() int {
	m.mu.RLock()
	defer m.mu.RUnlock()
	return len(m.subs) - len(m.deleted)
}

// Epoch returns the index of the last entry that changed an interest, the policy or the users.
func (m *Machine) Epoch() uint64 {
	m.mu.RLock()
	defer m.mu.RUnlock()
	return m.header.Epoch
}

// isSeeded reports whether the cluster has been initialized.
func (m *Machine) isSeeded() bool {
	m.mu.RLock()
	defer m.mu.RUnlock()
	return m.header.Seeded
}

// Policy returns the policy in force and its encoding. The caller must not modify either.
func (m *Machine) Policy() (*model.Policy, []byte) {
	m.mu.RLock()
	defer m.mu.RUnlock()
	return m.policy, m.encodedPolicy
}

// Slots returns the shard of each slot. All are 0 until the cluster is seeded.
func (m *Machine) Slots() Slots {
	m.mu.RLock()
	defer m.mu.RUnlock()
	return m.slots
}

// Shard returns the shard that stores an address. It does not change while the address has a subscription.
func (m *Machine) Shard(address string) uint32 {
	m.mu.RLock()
	defer m.mu.RUnlock()
	return m.slots.Shard(m.policy.Namespace(address))
}

// listRouters returns copies of the records of all router incarnations, in order.
func (m *Machine) listRouters() []*pb.MetaRouterRecord {
	m.mu.RLock()
	defer m.mu.RUnlock()
	list := make([]*pb.MetaRouterRecord, 0, len(m.routers))
	for _, id := range slices.SortedFunc(maps.Keys(m.routers), compareRouters) {
		list = append(list, proto.CloneOf(m.routers[id]))
	}
	return list
}

// superseded reports whether a later incarnation of the same router is known.
func (m *Machine) superseded(h routerID) bool {
	m.mu.RLock()
	defer m.mu.RUnlock()
	return m.supersededLocked(h)
}

func (m *Machine) supersededLocked(h routerID) bool {
	for other := range m.routers {
		if other.Router == h.Router && other.Incarnation > h.Incarnation {
			return true
		}
	}
	return false
}

// deadRouters returns those of the incarnations that hold no lease and cannot get one without registering again.
func (m *Machine) deadRouters(list []*pb.RouterIncarnation) (dead []*pb.RouterIncarnation) {
	m.mu.RLock()
	defer m.mu.RUnlock()
	for _, i := range list {
		h := routerID{i.Router, i.Incarnation}
		if r := m.routers[h]; r == nil || r.LostIndex != 0 || m.supersededLocked(h) {
			dead = append(dead, i)
		}
	}
	return dead
}

// lossTotals returns how many unstored publishes the routers have reported, and in how many reports.
func (m *Machine) lossTotals() (messages, reports uint64) {
	m.mu.RLock()
	defer m.mu.RUnlock()
	return m.header.LossMessages, m.header.LossReports
}

// interestDelta holds the changes that bring a router to epoch. If full is set, they replace the router's state.
type interestDelta struct {
	epoch       uint64
	full        bool
	add, remove []string
	subscribers []uint32    // the rpc.Subscribers of each address in add
	queues      []string    // like add, for addresses that are queues
	bound       set[string] // those of queues that are bound to exchanges
	tombstones  []string    // like add, for addresses whose queue was removed
	policy      []byte      // nil if unchanged
}

// include adds the current state of an address. The caller holds m.mu.
func (d *interestDelta) include(m *Machine, address string) {
	// A tombstone outranks an ordinary interest, so routers reject publishes even if the address has subscriptions.
	switch interest := m.interests[address]; {
	case m.isBoundLocked(address):
		d.queues = append(d.queues, address)
		d.bound.add(address)
	case interest.GetQueues() > 0:
		d.queues = append(d.queues, address)
	case m.tombstones[address] != nil:
		d.tombstones = append(d.tombstones, address)
	case interest == nil:
		d.remove = append(d.remove, address)
	default:
		d.add = append(d.add, address)
		d.subscribers = append(d.subscribers, uint32(m.subscribers.of(address)))
	}
}

// deltaSince returns the changes since an epoch, or the full state if the epoch is 0 or too old.
func (m *Machine) deltaSince(epoch uint64) interestDelta {
	m.mu.RLock()
	defer m.mu.RUnlock()
	d := interestDelta{epoch: m.header.Epoch}
	if epoch == 0 || epoch < m.trimmedEpoch {
		d.full = true
		d.policy = m.encodedPolicy
		addresses := slices.AppendSeq(slices.Collect(maps.Keys(m.interests)), maps.Keys(m.tombstones))
		for id := range m.shared {
			if s := m.subs[id]; s.Identity.Bound {
				addresses = append(addresses, s.queueAddress())
			}
		}
		slices.Sort(addresses)
		for _, address := range slices.Compact(addresses) {
			d.include(m, address)
		}
		return d
	}
	if epoch < m.policyEpoch {
		d.policy = m.encodedPolicy
	}
	first, _ := slices.BinarySearchFunc(m.interestLog, epoch+1, func(c interestChange, e uint64) int { return cmp.Compare(c.epoch, e) })
	// The delta carries each address's current state, so one entry covers all of its changes.
	seen := map[string]bool{}
	for _, c := range m.interestLog[first:] {
		if !seen[c.address] {
			d.include(m, c.address)
		}
		seen[c.address] = true
	}
	return d
}

func (m *Machine) listUnfinished() []uint64 {
	m.mu.RLock()
	defer m.mu.RUnlock()
	return slices.Sorted(maps.Keys(m.unfinished))
}

// expired returns the subscriptions whose deadline has passed at the elapsed time now.
func (m *Machine) expired(now int64, timeline *clustertime.Timeline) []uint64 {
	m.mu.Lock()
	defer m.mu.Unlock()
	// The cached bound saves the scan, but only on the timeline that it was computed on.
	if now < m.nextExpiry && timeline == m.nextExpiryTimeline {
		return nil
	}
	m.nextExpiry = math.MaxInt64
	m.nextExpiryTimeline = timeline
	var list []uint64
	for id := range m.expiring {
		at, _ := m.subs[id].expiresAt(timeline)
		if at <= now {
			list = append(list, id)
		}
		m.nextExpiry = min(m.nextExpiry, at)
	}
	slices.Sort(list)
	return list
}

// Named returns the subscription that an operator's reference selects, or the first if it selects several, or nil. The
// caller must not modify it.
func (m *Machine) Named(ref *pb.SubscriptionRef) *Subscription {
	if ref.Id != 0 {
		return m.sub(ref.Id)
	}
	if list := m.findByName(ref); len(list) > 0 {
		return list[0]
	}
	return nil
}

// findByName returns the subscriptions that are displayed with the reference's name and have its owner, in order. It
// omits Deleted and Removing subscriptions, pending replacements and histories. It scans all names.
func (m *Machine) findByName(ref *pb.SubscriptionRef) (list []*Subscription) {
	m.mu.RLock()
	defer m.mu.RUnlock()
	names := m.names
	if !ref.AnyOwner && ref.Owner == Operator {
		// Any client can look up a queue, so that must not scan all names.
		if id, found := m.names[nameKeyOf(queueIdentity(ref.Name))]; found {
			return []*Subscription{m.subs[id]}
		}
		names = nil
	}
	for key, id := range names {
		// Comparing the key first avoids building most names.
		mayHaveName := key.name == ref.Name || (key.name == "" && strings.HasSuffix(ref.Name, key.link))
		if !mayHaveName {
			continue
		}
		s := m.subs[id]
		hasOwner := ref.AnyOwner || s.Identity.Owner == ref.Owner
		if hasOwner && s.Name() == ref.Name && !s.isHistory() {
			list = append(list, s)
		}
	}
	// A queue is named by its address, so it also matches with a leading slash, unless another queue has that exact name.
	id, hasQueue := m.names[nameKeyOf(queueIdentity(amqp.CanonicalAddress(ref.Name)))]
	selectsQueues := ref.AnyOwner || ref.Owner == Operator
	foundQueue := slices.ContainsFunc(list, func(s *Subscription) bool { return hasQueueName(s.Identity) })
	if hasQueue && selectsQueues && !foundQueue {
		list = append(list, m.subs[id])
	}
	slices.SortFunc(list, compareIDs)
	return list
}

// hasSubscribers reports whether an address has an active subscription.
func (m *Machine) hasSubscribers(address string) bool {
	m.mu.RLock()
	defer m.mu.RUnlock()
	for id := range m.byAddress[address] {
		if s := m.subs[id]; s.State == Active && !s.isHistory() {
			return true
		}
	}
	return false
}

// allowsQueue reports whether the queue s may stay in service under the policy in force.
func (m *Machine) allowsQueue(s *Subscription) bool {
	policy, _ := m.Policy()
	return s.queueAllowedBy(policy)
}

// orphanCount returns the number of queues that the policy no longer allows, but that still have messages or consumers.
func (m *Machine) orphanCount() (n int) {
	m.mu.RLock()
	defer m.mu.RUnlock()
	for id := range m.unfinished {
		if s := m.subs[id]; s.isRetiring() && !s.queueAllowedBy(m.policy) {
			n++
		}
	}
	return n
}

// queuesNotAllowedBy returns the queues in service that policy does not allow.
func (m *Machine) queuesNotAllowedBy(policy *model.Policy) []*Subscription {
	return m.subsWhere(func(s *Subscription) bool {
		return s.Identity.Queue && s.State == Active && s.HasInterest && !s.queueAllowedBy(policy)
	})
}

// withLossFrom returns the subscriptions that have a partition loss from any incarnation of a router.
func (m *Machine) withLossFrom(router string) (list []*Subscription) {
	m.mu.RLock()
	defer m.mu.RUnlock()
	for h, ids := range m.byLossRouter {
		if h.Router == router {
			for id := range ids {
				list = append(list, m.subs[id])
			}
		}
	}
	return list
}

// withLossFor returns the subscriptions with a partition loss that a router must know of: those that it has or had a
// link to, and all shared ones.
func (m *Machine) withLossFor(h routerID) (list []*Subscription) {
	m.mu.RLock()
	defer m.mu.RUnlock()
	for id := range m.byLinkRouter[h] {
		if s := m.subs[id]; len(s.Losses) > 0 {
			list = append(list, s)
		}
	}
	shared := map[uint64]*Subscription{}
	for _, ids := range m.byLossRouter {
		for id := range ids {
			if s := m.subs[id]; s.isShared() {
				shared[id] = s
			}
		}
	}
	return slices.AppendSeq(list, maps.Values(shared))
}

// totalLoss sums the partition losses of all subscriptions, and counts the subscriptions whose loss is still unknown.
func (m *Machine) totalLoss() (upperBound uint64, unknown int) {
	m.mu.RLock()
	defer m.mu.RUnlock()
	withLoss := map[uint64]struct{}{}
	for _, ids := range m.byLossRouter {
		maps.Copy(withLoss, ids)
	}
	for id := range withLoss {
		sum := m.subs[id].loss()
		upperBound += sum.UpperBound
		if sum.PendingNodes > 0 {
			unknown++
		}
	}
	return upperBound, unknown
}

// deletedSubs returns the subscriptions that can be restored, in the order of their deletion.
func (m *Machine) deletedSubs() []*Subscription {
	m.mu.RLock()
	defer m.mu.RUnlock()
	list := make([]*Subscription, 0, len(m.deleted))
	for id := range m.deleted {
		list = append(list, m.subs[id])
	}
	slices.SortFunc(list, func(a, b *Subscription) int {
		return cmp.Or(cmp.Compare(a.Deletion.At, b.Deletion.At), cmp.Compare(a.ID, b.ID))
	})
	return list
}

// sharedSubs returns the active shared subscriptions, without the queues, in no particular order.
func (m *Machine) sharedSubs() []*Subscription {
	m.mu.RLock()
	defer m.mu.RUnlock()
	list := make([]*Subscription, 0, len(m.shared))
	for id := range m.shared {
		list = append(list, m.subs[id])
	}
	return list
}

// usageOf returns what a user's subscriptions count against the user's caps.
func (m *Machine) usageOf(owner string) usage {
	m.mu.RLock()
	defer m.mu.RUnlock()
	return m.accounts.byUser[owner]
}

// DropQuota returns the bytes of dropped messages that each subscription of a user may keep: an equal part of what their
// max-bytes leave of the user's cap. It is model.Unlimited for a user without a cap.
func (m *Machine) DropQuota(user string) uint64 {
	policy, _ := m.Policy()
	if policy == nil || policy.CapsFor(user).MaxBytes == model.Unlimited {
		return model.Unlimited
	}
	used := m.usageOf(user)
	return used.remaining(policy.CapsFor(user).MaxBytes) / max(used.subs, 1)
}

// totalUsage returns what all users hold.
func (m *Machine) totalUsage() usage {
	m.mu.RLock()
	defer m.mu.RUnlock()
	return m.accounts.total
}

// endedSubs returns the subscriptions that are Removing or Deleted, in no particular order.
func (m *Machine) endedSubs() (list []*Subscription) {
	m.mu.RLock()
	defer m.mu.RUnlock()
	for id := range m.deleted {
		list = append(list, m.subs[id])
	}
	for id := range m.unfinished {
		if s := m.subs[id]; s.State == Removing {
			list = append(list, s)
		}
	}
	return list
}
