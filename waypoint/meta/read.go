package meta

import (
	"cmp"
	"maps"
	"math"
	"slices"

	"google.golang.org/protobuf/proto"

	"github.com/posthouse/posthouse/raft/clustertime"
	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/model"
	"github.com/posthouse/posthouse/waypoint/rpc"
)

// Subscription finds a subscription by its id.
func (m *Machine) Subscription(id uint64) (Subscription, bool) {
	if s := m.sub(id); s != nil {
		return *s, true
	}
	return Subscription{}, false
}

// sub is the subscription itself, which is never changed, only replaced; nil if there is none.
func (m *Machine) sub(id uint64) *Subscription {
	m.mu.RLock()
	defer m.mu.RUnlock()
	return m.subs[id]
}

// find also finds the one that will take these names over when it is active.
func (m *Machine) find(i *pb.Identity) (has, coming *Subscription) {
	m.mu.RLock()
	defer m.mu.RUnlock()
	k := nameKeyOf(i)
	if id, ok := m.names[k]; ok {
		has = m.subs[id]
	}
	if id, ok := m.replacements[k]; ok {
		coming = m.subs[id]
	}
	return has, coming
}

// listSubscriptions lists at most limit subscriptions with higher ids than after, by id.
func (m *Machine) listSubscriptions(after uint64, limit int) []Subscription {
	m.mu.RLock()
	defer m.mu.RUnlock()
	ids := make([]uint64, 0, len(m.subs))
	for id := range m.subs {
		if id > after {
			ids = append(ids, id)
		}
	}
	slices.Sort(ids)
	list := make([]Subscription, 0, min(limit, len(ids)))
	for _, id := range ids[:min(limit, len(ids))] {
		list = append(list, *m.subs[id])
	}
	return list
}

// ids lists all subscriptions.
func (m *Machine) ids() []uint64 {
	m.mu.RLock()
	defer m.mu.RUnlock()
	return slices.Sorted(maps.Keys(m.subs))
}

// countByState says how many subscriptions there are in each state.
func (m *Machine) countByState() map[State]int {
	m.mu.RLock()
	defer m.mu.RUnlock()
	counts := map[State]int{Creating: 0, Active: 0, Removing: 0, Deleted: 0}
	for _, s := range m.subs {
		counts[s.State]++
	}
	return counts
}

// count is how many subscriptions there are; what may come back does not keep anybody out.
func (m *Machine) count() int {
	m.mu.RLock()
	defer m.mu.RUnlock()
	return len(m.subs) - len(m.deleted)
}

// Epoch is the index of the last entry that changed captures or policy.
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

// Policy is the policy in force, and the same as JSON. Neither may be changed.
func (m *Machine) Policy() (*model.Policy, []byte) {
	m.mu.RLock()
	defer m.mu.RUnlock()
	return m.policy, m.encodedPolicy
}

// Slots says which shard has which addresses. All are 0 until the cluster is seeded.
func (m *Machine) Slots() Slots {
	m.mu.RLock()
	defer m.mu.RUnlock()
	return m.slots
}

// shard is the shard that has an address.
func (m *Machine) shard(address string) uint32 {
	m.mu.RLock()
	defer m.mu.RUnlock()
	return m.slots.Shard(address)
}

func (m *Machine) interestCount() int {
	m.mu.RLock()
	defer m.mu.RUnlock()
	return len(m.interests)
}

// listRouters lists all incarnations of routers that are known.
func (m *Machine) listRouters() []*pb.MetaRouterRecord {
	m.mu.RLock()
	defer m.mu.RUnlock()
	list := make([]*pb.MetaRouterRecord, 0, len(m.routers))
	for _, id := range slices.SortedFunc(maps.Keys(m.routers), compareRouters) {
		list = append(list, proto.CloneOf(m.routers[id]))
	}
	return list
}

// superseded says whether a later incarnation of the same router is known.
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

// deadRouters lists those of these incarnations that have no lease and will not get one again without registering anew.
func (m *Machine) deadRouters(list []rpc.RouterIncarnation) (gone []rpc.RouterIncarnation) {
	m.mu.RLock()
	defer m.mu.RUnlock()
	for _, i := range list {
		h := (routerID{i.Router, i.Incarnation})
		if r := m.routers[h]; r == nil || r.LostIndex != 0 || m.supersededLocked(h) {
			gone = append(gone, i)
		}
	}
	return gone
}

// lossTotals is how many messages routers have reported to have let through without a lease, in how many reports.
func (m *Machine) lossTotals() (messages, reports uint64) {
	m.mu.RLock()
	defer m.mu.RUnlock()
	return m.header.LossMessages, m.header.LossReports
}

// interestDelta is what a router must learn to be at epoch.
type interestDelta struct {
	epoch       uint64
	full        bool
	add, remove []string
	queues      []string // as add, of kept addresses
	policy      []byte   // nil: as before
}

// include adds what has become of an address.
func (d *interestDelta) include(address string, c *pb.MetaInterestRecord) {
	switch {
	case c == nil:
		d.remove = append(d.remove, address)
	case c.Queues > 0:
		d.queues = append(d.queues, address)
	default:
		d.add = append(d.add, address)
	}
}

// deltaSince says what has changed since an epoch; everything, if that is 0 or too long ago.
func (m *Machine) deltaSince(epoch uint64) interestDelta {
	m.mu.RLock()
	defer m.mu.RUnlock()
	d := interestDelta{epoch: m.header.Epoch}
	if epoch == 0 || epoch < m.trimmedEpoch {
		d.full, d.policy = true, m.encodedPolicy
		for _, address := range slices.Sorted(maps.Keys(m.interests)) {
			d.include(address, m.interests[address])
		}
		return d
	}
	if epoch < m.policyEpoch {
		d.policy = m.encodedPolicy
	}
	first, _ := slices.BinarySearchFunc(m.interestLog, epoch+1, func(c interestChange, e uint64) int { return cmp.Compare(c.epoch, e) })
	seen := map[string]bool{}
	for _, c := range m.interestLog[first:] {
		if !seen[c.address] {
			d.include(c.address, m.interests[c.address])
		}
		seen[c.address] = true
	}
	return d
}

// ended lists those of ids that are over: made by an entry that is applied here, and not there any more. What a later entry
// may have made is not known to be over.
func (m *Machine) ended(ids []uint64) []uint64 {
	m.mu.RLock()
	defer m.mu.RUnlock()
	var list []uint64
	for _, id := range ids {
		if m.subs[id] == nil && creationIndex(id) <= m.applied {
			list = append(list, id)
		}
	}
	return list
}

func (m *Machine) listUnfinished() []uint64 {
	m.mu.RLock()
	defer m.mu.RUnlock()
	return slices.Sorted(maps.Keys(m.unfinished))
}

// expired lists the subscriptions whose time is over at now.
func (m *Machine) expired(now int64, timeline *clustertime.Timeline) []uint64 {
	m.mu.Lock()
	defer m.mu.Unlock()
	if now < m.nextExpiry && timeline == m.nextExpiryTimeline {
		return nil
	}
	m.nextExpiry, m.nextExpiryTimeline = math.MaxInt64, timeline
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

// Named finds a subscription as an operator names it, or the first of those that are called so.
func (m *Machine) Named(ref Ref) (Subscription, bool) {
	if ref.ID != 0 {
		return m.Subscription(ref.ID)
	}
	for _, s := range m.findByName(ref.Name) {
		if ref.AnyOwner || s.Identity.Owner == ref.Owner {
			return *s, true
		}
	}
	return Subscription{}, false
}

// findByName lists the subscriptions that are called so, by id. Those named by a link need a look at all.
func (m *Machine) findByName(name string) []*Subscription {
	m.mu.RLock()
	defer m.mu.RUnlock()
	var list []*Subscription
	for _, kept := range []bool{false, true} {
		if id, ok := m.names[nameKey{name: name, queue: kept}]; ok {
			list = append(list, m.subs[id])
		}
	}
	if id, ok := m.names[nameKey{name: amqp.CanonicalAddress(name), queue: true}]; ok && len(list) == 0 {
		list = append(list, m.subs[id]) // a queue is named by its address
	}
	if len(list) > 0 {
		return list
	}
	for _, id := range m.names {
		if s := m.subs[id]; s.Name() == name {
			list = append(list, s)
		}
	}
	slices.SortFunc(list, func(a, b *Subscription) int { return cmp.Compare(a.ID, b.ID) })
	return list
}

// hasSubscribers reports whether an address has an active subscription.
func (m *Machine) hasSubscribers(address string) bool {
	m.mu.RLock()
	defer m.mu.RUnlock()
	for id := range m.byAddress[address] {
		if m.subs[id].State == Active {
			return true
		}
	}
	return false
}

// allowsQueue reports whether the queue s may go on under the policy in force.
func (m *Machine) allowsQueue(s *Subscription) bool {
	policy, _ := m.Policy()
	return s.queueAllowedBy(policy)
}

// orphanCount counts the addresses that were kept, and still have messages or receivers.
func (m *Machine) orphanCount() (n int) {
	policy, _ := m.Policy()
	m.mu.RLock()
	defer m.mu.RUnlock()
	for _, s := range m.subs {
		if s.isRetiring() && !s.queueAllowedBy(policy) {
			n++
		}
	}
	return n
}

// queuesNotAllowedBy lists the kept addresses that a policy does not keep.
func (m *Machine) queuesNotAllowedBy(policy *model.Policy) (list []*Subscription) {
	m.mu.RLock()
	defer m.mu.RUnlock()
	for _, s := range m.subs {
		if s.Identity.Queue && s.State == Active && s.HasInterest && !s.queueAllowedBy(policy) {
			list = append(list, s)
		}
	}
	return list
}

// withLossFrom lists the subscriptions that any incarnation of a router may have let messages past.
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

// withLossFor lists the subscriptions with a gap that a router must know of: those that it has or had a link to, and all
// queues.
func (m *Machine) withLossFor(h routerID) (list []*Subscription) {
	m.mu.RLock()
	defer m.mu.RUnlock()
	for id := range m.byLinkRouter[h] {
		if s := m.subs[id]; len(s.Losses) > 0 {
			list = append(list, s)
		}
	}
	queues := map[uint64]*Subscription{}
	for _, ids := range m.byLossRouter {
		for id := range ids {
			if s := m.subs[id]; s.Identity.Queue {
				queues[id] = s
			}
		}
	}
	return slices.AppendSeq(list, maps.Values(queues))
}

// totalLoss sums up what subscriptions may have missed, and counts those for which that is not known yet.
func (m *Machine) totalLoss() (atMost uint64, unknown int) {
	m.mu.RLock()
	defer m.mu.RUnlock()
	for _, s := range m.subs {
		sum := s.loss()
		atMost += sum.AtMost
		if sum.Unknown > 0 {
			unknown++
		}
	}
	return atMost, unknown
}

// selectors are those of the subscriptions on an address.
func (m *Machine) selectors(address string) map[string]struct{} {
	m.mu.RLock()
	defer m.mu.RUnlock()
	has := map[string]struct{}{}
	for selector := range m.selectorCounts[address] {
		has[selector] = struct{}{}
	}
	return has
}

// deletedSubs lists the subscriptions that can come back, those first that were deleted first.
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

// usageOf is what a user's subscriptions take.
func (m *Machine) usageOf(owner string) usage {
	m.mu.RLock()
	defer m.mu.RUnlock()
	return m.usage[owner]
}
