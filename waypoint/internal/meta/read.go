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
	"github.com/posthouse/posthouse/storage"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
)

// sub returns the subscription with the given ID, or nil. The result is immutable, because Apply modifies only copies.
func (m *Machine) sub(id uint64) *Subscription {
	m.mu.RLock()
	defer m.mu.RUnlock()
	return m.subs[id]
}

// find looks up the name in the identity i. current is the subscription that has the name now, and replacement is the
// subscription that is being created to take over the name. Either may be nil.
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

// listSubscriptions returns a page of at most limit subscriptions, ordered by ID. The page starts after the given ID.
func (m *Machine) listSubscriptions(after uint64, limit int) []*Subscription {
	return m.pageWhere(after, limit, func(*Subscription) bool { return true })
}

// pageWhere is like listSubscriptions, but returns only matching subscriptions. match is called with m.mu held.
func (m *Machine) pageWhere(after uint64, limit int, match func(*Subscription) bool) []*Subscription {
	m.mu.RLock()
	defer m.mu.RUnlock()
	// A full listing calls pageWhere once per page, so sort only the IDs that may still belong to this page.
	var ids []uint64
	bound := uint64(math.MaxUint64)
	for id, s := range m.subs {
		if id <= after || id > bound || !match(s) {
			continue
		}
		if ids = append(ids, id); len(ids)/2 > limit {
			// Twice as many IDs as the page holds have accumulated, so discard the higher half. From now on, skip any ID above
			// the lowest discarded ID.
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

// subsWhere scans all subscriptions and returns the matches, in no particular order. match is called with m.mu held.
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

// Epoch returns the index of the last log entry that changed the policy, the users, or an interest (the record that an address's
// publishes must be stored).
func (m *Machine) Epoch() uint64 {
	m.mu.RLock()
	defer m.mu.RUnlock()
	return m.header.Epoch
}

// level returns the highest feature level of the commands that have been applied.
func (m *Machine) level() uint32 {
	m.mu.RLock()
	defer m.mu.RUnlock()
	return m.header.MinVersion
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

// Slots returns the shard of each slot. All shards are 0 until the cluster is seeded.
func (m *Machine) Slots() Slots {
	m.mu.RLock()
	defer m.mu.RUnlock()
	return m.slots
}

// Shard returns the shard that stores an address. The shard does not change while the address has a subscription.
func (m *Machine) Shard(address string) uint32 {
	m.mu.RLock()
	defer m.mu.RUnlock()
	return m.slots.Shard(m.policy.Namespace(address))
}

// listRouters returns copies of the records of all router incarnations, in order. An incarnation is one run of a router's
// process.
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

// deadRouters returns the incarnations in list that are unknown, lost, or superseded by a later incarnation. Such a router holds
// no lease, and must register again to get a lease.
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

// lossTotals returns the totals of the routers' reports of partition loss: the publishes that were not stored, and the number of
// reports.
func (m *Machine) lossTotals() (messages, reports uint64) {
	m.mu.RLock()
	defer m.mu.RUnlock()
	return m.header.LossMessages, m.header.LossReports
}

// interestDelta holds the changes that bring a router's table of stored addresses (the addresses whose publishes must be stored)
// up to date. epoch is the table's version afterwards (see Machine.Epoch). If full is set, the delta replaces the whole table.
type interestDelta struct {
	epoch       uint64
	full        bool
	add, remove []string
	subscribers []uint32    // for each address in add: whether it has no durable subscription, one or several
	queues      []string    // like add, for addresses that are queues
	bound       set[string] // the addresses in queues that are bound to exchanges
	topics      set[string] // the addresses that have lost their interest with a non-durable subscription
	tombstones  []string    // like add, for addresses whose queue was removed
	policy      []byte      // nil if unchanged
}

// include adds an address to the list of d that matches the address's current state. The caller holds m.mu.
func (d *interestDelta) include(m *Machine, address string) {
	// A tombstone is a temporary marker at the address of a removed queue. Check for a tombstone before choosing between d.add
	// and d.remove, so that routers reject publishes to the address even if the address has subscriptions.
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

// deltaSince returns the changes since an epoch. It returns the full state if the epoch is 0, or so old that m.interestLog no
// longer has all later changes.
func (m *Machine) deltaSince(epoch uint64) interestDelta {
	m.mu.RLock()
	defer m.mu.RUnlock()
	d := interestDelta{epoch: m.header.Epoch}
	if epoch == 0 || epoch < m.trimmedEpoch {
		d.full = true
		d.policy = m.policyForRouters()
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
		d.policy = m.policyForRouters()
	}
	first, _ := slices.BinarySearchFunc(m.interestLog, epoch+1, func(c interestChange, e uint64) int { return cmp.Compare(c.epoch, e) })
	// The delta carries the current state of each address, so an address that changed several times is included only once.
	seen := map[string]bool{}
	for _, c := range m.interestLog[first:] {
		if !seen[c.address] {
			d.include(m, c.address)
		}
		seen[c.address] = true
		if c.isTopic {
			d.topics.add(c.address)
		}
	}
	return d
}

// policyForRouters returns the encoded policy, which also tells routers of feature level 3. The caller holds m.mu.
func (m *Machine) policyForRouters() []byte {
	if m.header.MinVersion < storage.SafeDefaultsLevel {
		return m.encodedPolicy
	}
	return model.MarkKeepsBacklogs(m.encodedPolicy)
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
	// Skip the scan if the earliest deadline is still ahead. A clock jump moves the deadlines, so m.nextExpiry is valid only for
	// the timeline that it was computed with.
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

// Named returns the subscription that an operator's reference selects, or nil. If several match, the result has the lowest ID.
// The caller must not modify the result.
func (m *Machine) Named(ref *pb.SubscriptionRef) *Subscription {
	if ref.Id != 0 {
		return m.sub(ref.Id)
	}
	if list := m.findByName(ref); len(list) > 0 {
		return list[0]
	}
	return nil
}

// findByName returns the subscriptions with the display name and owner in ref, ordered by ID. It omits Deleted and Removing
// subscriptions, replacements that are still being created, and histories (the hidden subscriptions for replay). findByName may
// scan all names.
func (m *Machine) findByName(ref *pb.SubscriptionRef) (list []*Subscription) {
	m.mu.RLock()
	defer m.mu.RUnlock()
	names := m.names
	if !ref.AnyOwner && ref.Owner == Operator {
		// The owner Operator has only queues, and a queue's key in m.names can be computed from the name alone. Any client can
		// cause this lookup, so look the key up directly, and skip the scan below even if the key is missing.
		if id, found := m.names[nameKeyOf(queueIdentity(ref.Name))]; found {
			return []*Subscription{m.subs[id]}
		}
		names = nil
	}
	for key, id := range names {
		// s.Name may allocate a string, so first rule out most subscriptions by their key.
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
	// A queue's name is its address, so "/jobs" also finds the queue "jobs", unless a queue is named exactly "/jobs".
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

// withLossFrom returns the subscriptions that have a partition loss from any incarnation of a router. A partition loss counts the
// publishes that the router may have failed to store for the subscription while it had no lease.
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

// withLossFor returns the subscriptions whose partition loss must be sent to the router h, because h may have one of their links.
// These are the subscriptions whose latest link is or was on h, and all queues and shared subscriptions, whose links meta does
// not know. Subscriptions without a loss are omitted.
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

// totalLoss sums the partition losses of all subscriptions, and counts the subscriptions whose loss is unknown because a router
// has not made its final report.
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

// sharedSubs returns the active subscriptions that have Identity.Shared, in no particular order. Ordinary queues are not
// included.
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

// DropQuota returns how many bytes of dropped messages each of a user's subscriptions may keep. The subscriptions share the
// user's unreserved quota equally. With a cap of 10 GiB and four subscriptions with a max-bytes of 2 GiB, each may keep 512 MiB.
// The result is model.Unlimited for a user without a cap.
func (m *Machine) DropQuota(user string) uint64 {
	policy, _ := m.Policy()
	if policy == nil || policy.CapsFor(user).MaxBytes == model.Unlimited {
		return model.Unlimited
	}
	used := m.usageOf(user)
	return used.remaining(policy.CapsFor(user).MaxBytes) / max(used.subs, 1)
}

// totalUsage returns the sum of usageOf over all users.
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
