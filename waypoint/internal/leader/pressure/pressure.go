// Package pressure decides when publishers are throttled or refused, and announces that to the routers.
//
// Every change is broadcast, and a new session gets the whole state, so a router's copy is never wrong for long. Backpressure
// belongs to the loop of one leader, and Memory is shared by the leaders of a node.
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

// Config is what the backpressure of one epoch needs. All fields are required.
type Config struct {
	Machine   *shard.Machine
	Pressure  func() rpc.Pressure // the node's; must not block
	Broadcast func(rpc.Message)   // sends to all routers
	Log       *slog.Logger
	Level     prometheus.Gauge // follows the node's pressure
}

// Backpressure knows when publishers are throttled or refused, and keeps all routers informed so that they can refuse
// without asking. There are two causes: the node is short of disk or memory (Config.Pressure), or a subscription with
// overflow reject has reached a limit. Its topic then refuses until the backlog has fallen to the low mark.
//
// A full subscription with last-value still takes updates, which only the leader can recognize. So its topic does not
// refuse, and ingest decides on each publish.
type Backpressure struct {
	cfg    Config
	alarms *alarm.Alarms

	pressure  rpc.Pressure // as last sent to the routers
	fullSince time.Time    // when that last became rpc.LevelFull
	refusing  []*refusingFeed
	byFeed    map[uint64]*refusingFeed

	// rejections has an entry for each subscription that still has no room for what it rejected. The topic of such
	// a subscription may accept other publishes: the subscription has last-value, or the rejected message or transaction
	// was so large that it did not fit into a backlog below the low mark.
	rejections map[uint64]rejection
}

// rejection describes the recent publishes that did not fit into a backlog.
type rejection struct {
	needed shard.Totals // the room that the largest of them needed
	at     time.Time    // of the last
}

// rejectionPeriod is how long a rejection is reported if the backlog has room for messages of its average size. Without
// this bound, a single oversized message would be reported forever.
const rejectionPeriod = time.Minute

// refusingFeed is a topic that refuses publishes.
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

// New resumes the refusals of the previous leader. They follow the persisted alarm and not the backlog,
// because a subscription between the low mark and the limit refuses only if it has reached the limit.
func New(cfg Config, alarms *alarm.Alarms) *Backpressure {
	p := &Backpressure{cfg: cfg, alarms: alarms, byFeed: map[uint64]*refusingFeed{}, rejections: map[uint64]rejection{}}
	for _, sub := range cfg.Machine.AtLimit() {
		p.LimitReached(sub)
	}
	return p
}

// Poll reads the node's pressure and broadcasts it if it has changed.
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

// noticeTime is how long publishes may still arrive that a router has admitted before it learned of a full disk.
const noticeTime = time.Second

// PublishRefusal is NodeRefusal, except that it is nil for noticeTime after the disk has become full. A router can let a message wait
// only until it has admitted it, and a later refusal costs the publisher its connection (G16). The space below disk.full takes
// these messages.
func (p *Backpressure) PublishRefusal() *pb.Refusal {
	if p.pressure.Reason == model.ReasonDisk && time.Since(p.fullSince) < noticeTime {
		return nil
	}
	return p.NodeRefusal()
}

// FeedRefusal returns the refusal for publishes to a topic, or nil.
func (p *Backpressure) FeedRefusal(feed uint64) *pb.Refusal {
	t := p.byFeed[feed]
	if t == nil {
		return nil
	}
	return t.refusal()
}

// LimitRefusal returns a refusal on behalf of a subscription that uses so much of a limit.
func LimitRefusal(cur *shard.Cursor, limit, used uint64) *pb.Refusal {
	return &pb.Refusal{
		Condition: rpc.OverLimit, Subscription: cur.Name, Reason: uint32(model.ReasonLimit),
		Limit: limit, Used: used, RetryAfterMs: rpc.RetryAfterMs,
	}
}

// BytesRefusal is LimitRefusal for max-bytes or the disk limit, whichever is lower.
func BytesRefusal(cur *shard.Cursor, used uint64) *pb.Refusal {
	r := LimitRefusal(cur, cur.SizeLimits().MaxBytes, used)
	if cur.BytesCause() == model.CauseDisk {
		r.Reason = uint32(model.ReasonDisk)
	}
	return r
}

// ongoingRefusal returns the refusal of a subscription that has reached its limit, or nil if it no longer refuses.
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

// hasLastValue reports whether a subscription has last-value.
func (p *Backpressure) hasLastValue(sub uint64) bool {
	_, limits, _ := p.cfg.Machine.Usage(sub)
	return limits.LastValue == model.On
}

// LimitReached makes a subscription's topic refuse, if its overflow is reject and its backlog is above the low mark.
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
		// The routers know already that the topic refuses, so only this subscription has to be recorded.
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

// Rejected records that a subscription has rejected a publish that needed the given room in its backlog. That affects only
// what IsRefusing reports, and not which publishes are accepted.
func (p *Backpressure) Rejected(sub uint64, needed shard.Totals) {
	// Keep the largest size, so that the report does not end while an earlier publish would still be rejected.
	earlier := p.rejections[sub].needed
	needed = shard.Totals{Messages: max(needed.Messages, earlier.Messages), Bytes: max(needed.Bytes, earlier.Bytes)}
	p.rejections[sub] = rejection{needed: needed, at: time.Now()}
}

// ForgetResolvedRejections stops reporting the rejections of subscriptions that have room again. Update calls it. It must also
// be called periodically, because an idle shard has no batches.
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

// LimitsChanged handles a subscription at its limit whose overflow has become reject, as a new leader would.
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
				t.refusals[sub] = refusal // with the current usage
				continue
			}
			delete(t.refusals, sub)
			if backlog, limits, ok := p.cfg.Machine.Usage(sub); ok && !shard.AboveLowMark(limits, backlog) {
				p.alarms.FellBelowLimit(sub) // otherwise the next leader could refuse what this one accepts
			}
		}
		if len(t.refusals) > 0 {
			i++
		} else {
			p.stopRefusing(t) // removes element i
		}
	}
}

// Rebound ends the refusal of a subscription's earlier view. LimitsChanged starts that of the new one.
func (p *Backpressure) Rebound(before, after *shard.Cursor) {
	t := p.byFeed[before.Feed]
	if t == nil {
		return
	}
	delete(t.refusals, before.Sub)
	// A topic that has changed its view has no other subscription.
	if len(t.refusals) == 0 || after.Feed == before.Feed {
		p.stopRefusing(t)
	}
}

// FeedDeleted ends a topic's refusal, if it has one.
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
			// One of the two belongs to a rebound subscription. To the routers they are the same topic, which still refuses.
			p.announce(other, other.refusal())
			return
		}
	}
	p.cfg.Log.Info("an address accepts publishes again", "address", t.view.Address, "selector", t.view.Selector)
	p.announce(t, nil)
}

// announce broadcasts a topic's refusal, or its end if refusal is nil.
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

// SendRefusing sends all refusing topics to a new session, in as many messages as they need.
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

// IsRefusing reports whether a subscription makes its topic refuse, or has rejected a publish and still has no room.
func (p *Backpressure) IsRefusing(cur *shard.Cursor) bool {
	t := p.byFeed[cur.Feed]
	_, hasRejected := p.rejections[cur.Sub]
	return hasRejected || (t != nil && t.refusals[cur.Sub] != nil)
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
