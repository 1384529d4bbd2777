// Package pressure decides when publishers are throttled or refused, and notifies the routers.
//
// A shard's leader broadcasts every such decision, and sends the whole state to a router that connects, so a router's copy is
// never stale for long. Each leader has its own [Backpressure], and must use it only on the leader's loop goroutine. The type
// [Memory] is shared by all leaders on a node.
//
// # Terms
//
// The Terms of package leader define epoch, loop, batch, view, feed, rebind and session.
//
//   - pressure: a shortage of disk space or memory (rpc.Pressure). Depending on the level, publishers are warned (LevelWarn), get
//     less credit (LevelLow), or are refused (LevelFull).
//   - refusal: the reason why a publish is not stored, as sent to a router (pb.Refusal).
//   - low mark: 90% of a limit (shard.LowMark).
//   - refusing feed: a feed that takes no publishes, because a subscription with overflow reject has reached a limit and has not
//     yet fallen to the low mark.
//   - rejection: a note that a publish did not fit into a backlog, kept only for reporting. It is not the AMQP outcome rejected.
package pressure

import (
	"log/slog"
	"math"
	"slices"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/leader/alarm"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

// Config holds the dependencies of Backpressure for one epoch of leadership. All fields are required.
type Config struct {
	Machine   *shard.Machine
	Pressure  func() rpc.Pressure // returns the node's pressure; must not block
	Broadcast func(rpc.Message)   // sends to all routers
	Log       *slog.Logger
	Level     prometheus.Gauge // is set to the node's pressure level
}

// Backpressure tracks when publishers are throttled or refused, and keeps all routers informed, so that a router can refuse a
// publish without asking the leader. There are two causes:
//   - The node is low on disk space or memory (Config.Pressure).
//   - A subscription with overflow reject has reached a limit. The subscription's feed (the log of its address and selector) then
//     refuses publishes until the backlog has fallen to the low mark: with max-messages 1,000, until 900 messages are left.
//
// A last-value subscription at its limit still accepts a message that replaces an older message with the same key, and only the
// leader knows the keys. Routers therefore cannot refuse for such a subscription, and its feed is not marked as refusing.
// Instead, package ingest accepts or refuses each publish.
type Backpressure struct {
	cfg    Config
	alarms *alarm.Alarms

	pressure  rpc.Pressure // as last sent to the routers
	fullSince time.Time    // when pressure.Level last became rpc.LevelFull
	refusing  []*refusingFeed
	byFeed    map[uint64]*refusingFeed

	// rejections has an entry for each subscription that has rejected a publish and still has no room for that publish. An entry
	// does not imply that the feed is in Backpressure.refusing. The feed keeps accepting other publishes if the subscription has
	// last-value, or if the backlog is below the low mark and the rejected message or transaction was simply too large.
	rejections map[uint64]rejection
}

// rejection describes the recent publishes that did not fit into a backlog.
type rejection struct {
	needed shard.Totals // the room that the largest publish needed
	at     time.Time    // when the last publish was rejected
}

// rejectionPeriod bounds how long a subscription is reported to operators as refusing (IsRefusing) when its backlog has room for
// a message of average size, but still not for the rejected publish. Without this bound, a single oversized message would be
// reported forever.
const rejectionPeriod = time.Minute

// refusingFeed is a feed that refuses publishes.
type refusingFeed struct {
	id       uint64
	view     shard.View
	refusals map[uint64]*pb.Refusal // by subscription; never empty
}

// refusal returns the refusal of the subscription with the lowest ID, so that publishers see a stable reason.
func (t *refusingFeed) refusal() *pb.Refusal {
	lowest := uint64(math.MaxUint64)
	for sub := range t.refusals {
		lowest = min(lowest, sub)
	}
	return t.refusals[lowest]
}

// New returns a Backpressure that continues the previous leader's refusals. It restores them from the alarms, which are the
// persisted records of the subscriptions that have reached a limit. The backlog sizes would not be enough: a backlog between the
// low mark and the limit refuses publishes if it is draining from the limit, but not if it is still growing toward the limit.
func New(cfg Config, alarms *alarm.Alarms) *Backpressure {
	p := &Backpressure{cfg: cfg, alarms: alarms, byFeed: map[uint64]*refusingFeed{}, rejections: map[uint64]rejection{}}
	for _, sub := range cfg.Machine.AtLimit() {
		p.LimitReached(sub)
	}
	return p
}

// Poll reads the node's pressure, and broadcasts any change.
func (p *Backpressure) Poll() {
	current := p.cfg.Pressure()
	if current.Level == rpc.LevelOK {
		current = rpc.Pressure{}
	} else if current.RetryAfterMS == 0 {
		current.RetryAfterMS = rpc.RetryAfterMs
	}
	previous := p.pressure
	if current == previous {
		return
	}
	p.pressure = current
	if previous.Level < rpc.LevelFull && current.Level >= rpc.LevelFull {
		p.fullSince = time.Now()
	}
	p.cfg.Level.Set(float64(current.Level))
	current.Log(p.cfg.Log, previous)
	p.cfg.Broadcast(p.newAddressStatus())
}

// NodeRefusal returns the refusal for all publishes if the node's disk or memory is full, and otherwise nil.
func (p *Backpressure) NodeRefusal() *pb.Refusal {
	if p.pressure.Level < rpc.LevelFull {
		return nil
	}
	r := p.pressure.Refusal()
	r.Condition = rpc.OverLimit
	return r
}

// noticeTime is the time allowed for routers to learn that the disk is full. Until then, the leader may still receive publishes
// that a router had already admitted.
const noticeTime = time.Second

// PublishRefusal is like NodeRefusal, but returns nil for noticeTime after the disk has become full, so that the publishes that
// routers have already admitted are still stored. A router can make a message wait only before admitting it. If the leader
// refuses the message after that, the router has to close the publisher's connection (guarantee G16). There is room for these
// messages, because the disk counts as full at the threshold disk.full, when some space is still free.
func (p *Backpressure) PublishRefusal() *pb.Refusal {
	if p.pressure.Reason == model.ReasonDisk && time.Since(p.fullSince) < noticeTime {
		return nil
	}
	return p.NodeRefusal()
}

// FeedRefusal returns the refusal for publishes to a feed, or nil.
func (p *Backpressure) FeedRefusal(feed uint64) *pb.Refusal {
	t := p.byFeed[feed]
	if t == nil {
		return nil
	}
	return t.refusal()
}

// LimitRefusal returns the refusal that publishers get because the subscription cur has reached a limit. The arguments limit and
// used (the backlog's size) must have the same unit: messages or bytes.
func LimitRefusal(cur *shard.Cursor, limit, used uint64) *pb.Refusal {
	return &pb.Refusal{
		Condition: rpc.OverLimit, Subscription: cur.Name, Reason: uint32(model.ReasonLimit),
		Limit: limit, Used: used, RetryAfterMs: rpc.RetryAfterMs,
	}
}

// BytesRefusal is LimitRefusal for a limit in bytes. That limit is max-bytes, or the limit that low disk space imposes on the
// subscription if that is lower. In the second case, the refusal gives the disk as its reason.
func BytesRefusal(cur *shard.Cursor, used uint64) *pb.Refusal {
	r := LimitRefusal(cur, cur.SizeLimits().MaxBytes, used)
	if cur.BytesCause() == model.CauseDisk {
		r.Reason = uint32(model.ReasonDisk)
	}
	return r
}

// ongoingRefusal returns the refusal of a subscription that has reached a limit earlier. It returns nil if the backlog has fallen
// to the low mark, the overflow mode is not reject, or the subscription no longer exists.
func (p *Backpressure) ongoingRefusal(sub uint64) *pb.Refusal {
	cur, ok := p.cfg.Machine.Cursor(sub)
	switch l, backlog := cur.SizeLimits(), cur.Backlog; {
	case !ok || l.Overflow != model.OverflowReject:
	case l.MaxMessages > 0 && backlog.Messages > shard.LowMark(l.MaxMessages):
		return LimitRefusal(&cur, l.MaxMessages, backlog.Messages)
	case l.MaxBytes > 0 && backlog.Bytes > shard.LowMark(l.MaxBytes):
		return BytesRefusal(&cur, backlog.Bytes)
	}
	return nil
}

func (p *Backpressure) hasLastValue(sub uint64) bool {
	_, limits, _ := p.cfg.Machine.Usage(sub)
	return limits.LastValue == model.On
}

// LimitReached makes a subscription's feed refuse publishes, if the overflow mode is reject and the backlog is above the low
// mark. For a last-value subscription it only raises the alarm, because routers cannot refuse for such a subscription (see
// Backpressure).
func (p *Backpressure) LimitReached(sub uint64) {
	id, _ := p.cfg.Machine.FeedOf(sub)
	stored, ok := p.cfg.Machine.Feed(id)
	refusal := p.ongoingRefusal(sub)
	if !ok || refusal == nil {
		return
	}
	if p.hasLastValue(sub) {
		p.alarms.LimitReached(sub)
		return
	}
	if t := p.byFeed[id]; t != nil {
		// The routers already know that the feed refuses, so only record this subscription.
		if _, refusing := t.refusals[sub]; !refusing {
			t.refusals[sub] = refusal
			p.alarms.LimitReached(sub)
		}
		return
	}
	t := &refusingFeed{id: id, view: stored.View, refusals: map[uint64]*pb.Refusal{sub: refusal}}
	p.refusing = append(p.refusing, t)
	p.byFeed[id] = t
	p.alarms.LimitReached(sub)

	p.cfg.Log.Warn("rejecting publishes", "address", t.view.Address, "selector", t.view.Selector,
		"subscription", refusal.Subscription, "limit", refusal.Limit, "used", refusal.Used)
	p.announce(t, refusal)
}

// Rejected records that a subscription has rejected a publish that needed the given room in the backlog. The record affects only
// reporting (IsRefusing, RoomNeeded), not which publishes are accepted.
func (p *Backpressure) Rejected(sub uint64, needed shard.Totals) {
	// Keep the largest size, so that the report does not end while an earlier publish would still be rejected.
	earlier := p.rejections[sub].needed
	needed = shard.Totals{Messages: max(needed.Messages, earlier.Messages), Bytes: max(needed.Bytes, earlier.Bytes)}
	p.rejections[sub] = rejection{needed: needed, at: time.Now()}
}

// ForgetResolvedRejections stops reporting the rejections of subscriptions that have room again. Update calls this method after
// each batch, but the leader must also call it periodically, because an idle shard has no batches.
func (p *Backpressure) ForgetResolvedRejections() {
	for sub, last := range p.rejections {
		cur, exists := p.cfg.Machine.Cursor(sub)
		rejectedSizeFits := shard.Excess(cur.SizeLimits(), cur.Backlog.Add(last.needed)) == shard.Totals{}
		isResolved := cur.HasRoom(cur.Backlog) && (rejectedSizeFits || time.Since(last.at) >= rejectionPeriod)
		if !exists || isResolved {
			delete(p.rejections, sub)
		}
	}
}

// LimitsChanged must be called when a subscription's limits have changed. If the subscription had reached a limit and now has
// overflow reject, its feed starts refusing publishes, just as New would arrange after a leader change.
func (p *Backpressure) LimitsChanged(cur *shard.Cursor) {
	if p.alarms.AtLimit(cur.Sub) {
		p.LimitReached(cur.Sub)
	}
}

// Update ends the refusals of subscriptions that have room again, or have fallen to the low mark. It runs after each batch.
func (p *Backpressure) Update() {
	p.ForgetResolvedRejections()
	for i := 0; i < len(p.refusing); {
		t := p.refusing[i]
		for sub := range t.refusals {
			if refusal := p.ongoingRefusal(sub); refusal != nil && !p.hasLastValue(sub) {
				t.refusals[sub] = refusal // update Refusal.Used
				continue
			}
			delete(t.refusals, sub)
			if backlog, limits, ok := p.cfg.Machine.Usage(sub); ok && !shard.AboveLowMark(limits, backlog) {
				p.alarms.FellBelowLimit(sub) // Clear the persisted alarm, or else the next leader could restore the refusal from it.
			}
		}
		if len(t.refusals) > 0 {
			i++
		} else {
			p.stopRefusing(t) // This removes t from p.refusing, so i already indexes the next feed.
		}
	}
}

// Rebound must be called after a rebind, which gives a subscription another address or selector. It ends the subscription's
// refusal for the old address and selector. LimitsChanged starts the refusal for the new ones.
func (p *Backpressure) Rebound(before, after *shard.Cursor) {
	t := p.byFeed[before.Feed]
	if t == nil {
		return
	}
	delete(t.refusals, before.Sub)
	// End the feed's refusal if no other subscription causes it. If the subscription has kept its feed, there is no other
	// subscription: a rebind edits a feed's address or selector in place only if the feed has a single subscription.
	if len(t.refusals) == 0 || after.Feed == before.Feed {
		p.stopRefusing(t)
	}
}

// FeedDeleted ends a feed's refusal, if any.
func (p *Backpressure) FeedDeleted(id uint64) {
	if t := p.byFeed[id]; t != nil {
		p.stopRefusing(t)
	}
}

func (p *Backpressure) stopRefusing(t *refusingFeed) {
	delete(p.byFeed, t.id)
	p.refusing = slices.DeleteFunc(p.refusing, func(other *refusingFeed) bool { return other == t })
	for _, other := range p.refusing {
		if other.view.Address == t.view.Address && other.view.Selector == t.view.Selector {
			// Another refusing feed has the same address and selector, which is possible after a rebind. Routers cannot tell the
			// two feeds apart, and must keep refusing. So announce the other feed's refusal instead of the end of this one.
			p.announce(other, other.refusal())
			return
		}
	}
	p.cfg.Log.Info("an address accepts publishes again", "address", t.view.Address, "selector", t.view.Selector)
	p.announce(t, nil)
}

// announce broadcasts a feed's refusal. A nil refusal announces that the feed accepts publishes again.
func (p *Backpressure) announce(t *refusingFeed, refusal *pb.Refusal) {
	if t.view.Selector != "" {
		p.cfg.Broadcast(&pb.SelectorStatus{Address: t.view.Address, Selector: t.view.Selector, Refusal: refusal})
		return
	}
	status := p.newAddressStatus()
	if refusal == nil {
		status.Cleared = []string{t.view.Address}
	} else {
		status.Refusing = []*pb.AddressRefusal{{Address: t.view.Address, Refusal: refusal}}
	}
	p.cfg.Broadcast(status)
}

func (p *Backpressure) newAddressStatus() *pb.AddressStatus {
	return &pb.AddressStatus{Pressure: p.pressure.Proto()}
}

// Current returns the node's pressure as it was last sent to the routers.
func (p *Backpressure) Current() rpc.Pressure { return p.pressure }

// SendRefusing sends the refusals of all feeds to a new session, split into as many messages as necessary.
func (p *Backpressure) SendRefusing(send func(rpc.Message)) {
	status := p.newAddressStatus()
	size := 0
	for _, t := range p.refusing {
		address := t.view.Address
		if t.view.Selector != "" {
			send(&pb.SelectorStatus{Address: address, Selector: t.view.Selector, Refusal: t.refusal()})
			continue
		}
		entry := &pb.AddressRefusal{Address: address, Refusal: t.refusal()}
		entrySize := len(address) + RefusalBytes(entry.Refusal)
		size += entrySize
		if size > rpc.BatchBytes && len(status.Refusing) > 0 {
			send(status)
			status = p.newAddressStatus()
			size = entrySize
		}
		status.Refusing = append(status.Refusing, entry)
	}
	if len(status.Refusing) > 0 {
		send(status)
	}
}

// IsRefusing reports whether a subscription makes its feed refuse publishes, or has rejected a publish and still has no room.
func (p *Backpressure) IsRefusing(sub, feed uint64) bool {
	t := p.byFeed[feed]
	_, hasRejected := p.rejections[sub]
	return hasRejected || (t != nil && t.refusals[sub] != nil)
}

// RoomNeeded returns the size of the largest publish that a subscription has recently rejected, or zero if it has room again.
func (p *Backpressure) RoomNeeded(sub uint64) shard.Totals { return p.rejections[sub].needed }

// RefusingSubs returns a new set of the subscriptions for which IsRefusing is true.
func (p *Backpressure) RefusingSubs() map[uint64]bool {
	subs := map[uint64]bool{}
	for sub := range p.rejections {
		subs[sub] = true
	}
	for _, t := range p.refusing {
		for sub := range t.refusals {
			subs[sub] = true
		}
	}
	return subs
}

// RefusalBytes returns the approximate encoded size of a refusal.
func RefusalBytes(r *pb.Refusal) int {
	return 48 + len(r.Condition) + len(r.Subscription) + len(r.Nodes)
}
