package leader

import (
	"math"
	"slices"
	"sync"
	"sync/atomic"

	"github.com/posthouse/posthouse/router/model"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

// backpressure knows when publishers are throttled or refused, and keeps all routers informed so that they can refuse
// without asking. There are two causes: the node is short of disk or memory (Config.Pressure), or a subscription with
// overflow reject has reached a limit. Its topic then refuses until the backlog has fallen to the low mark.
type backpressure struct {
	*env
	sessions *sessionTable
	alarms   *alarms

	pressure rpc.Pressure // as last sent to the routers
	refusing []*refusingTopic
	byTopic  map[uint64]*refusingTopic
}

// refusingTopic is a topic that refuses publishes.
type refusingTopic struct {
	id       uint64
	view     shard.View
	refusals map[uint64]*pb.Refusal // by subscription; never empty
}

// refusal returns the refusal of the subscription with the lowest ID, so that publishers see a stable reason.
func (t *refusingTopic) refusal() *pb.Refusal {
	lowest := uint64(math.MaxUint64)
	for sub := range t.refusals {
		lowest = min(lowest, sub)
	}
	return t.refusals[lowest]
}

// newBackpressure resumes the refusals of the previous leader. They follow the persisted alarm and not the backlog,
// because a subscription between the low mark and the limit refuses only if it has reached the limit.
func newBackpressure(e *env, sessions *sessionTable, alarms *alarms) *backpressure {
	p := &backpressure{env: e, sessions: sessions, alarms: alarms, byTopic: map[uint64]*refusingTopic{}}
	for _, sub := range e.machine.AtLimit() {
		p.limitReached(sub)
	}
	return p
}

// retryAfterMs is the delay that is suggested to a refused publisher.
const retryAfterMs = 1000

// poll reads the node's pressure and broadcasts it if it has changed.
func (p *backpressure) poll() {
	current := p.cfg.Pressure()
	if current.Level == rpc.LevelOK {
		current = rpc.Pressure{}
	} else if current.RetryAfterMS == 0 {
		current.RetryAfterMS = retryAfterMs
	}
	previous := p.pressure
	if current == previous {
		return
	}
	p.pressure = current
	p.metrics.pressure.Set(float64(current.Level))
	current.Log(p.log, previous)
	p.sessions.broadcast(p.newTopicStatus())
}

// nodeRefusal returns the refusal for all publishes if the node's disk or memory is full, and otherwise nil.
func (p *backpressure) nodeRefusal() *pb.Refusal {
	if p.pressure.Level < rpc.LevelFull {
		return nil
	}
	r := p.pressure.Refusal()
	r.Condition = condLimit
	return r
}

// topicRefusal returns the refusal for publishes to a topic, or nil.
func (p *backpressure) topicRefusal(topic uint64) *pb.Refusal {
	t := p.byTopic[topic]
	if t == nil {
		return nil
	}
	return t.refusal()
}

// limitRefusal returns a refusal on behalf of a subscription that uses so much of a limit.
func (p *backpressure) limitRefusal(cur *shard.Cursor, limit, used uint64) *pb.Refusal {
	return &pb.Refusal{
		Condition: condLimit, Subscription: cur.Name, Reason: uint32(model.ReasonLimit),
		Limit: limit, Used: used, RetryAfterMs: retryAfterMs,
	}
}

// bytesRefusal is limitRefusal for max-bytes or the disk limit, whichever is lower.
func (p *backpressure) bytesRefusal(cur *shard.Cursor, used uint64) *pb.Refusal {
	r := p.limitRefusal(cur, cur.SizeLimits().MaxBytes, used)
	if cur.BytesCause() == model.CauseDisk {
		r.Reason = uint32(model.ReasonDisk)
	}
	return r
}

// ongoingRefusal returns the refusal of a subscription that has reached its limit, or nil if it no longer refuses.
func (p *backpressure) ongoingRefusal(sub uint64) *pb.Refusal {
	cur, ok := p.machine.Cursor(sub)
	switch l, backlog := cur.SizeLimits(), cur.Backlog; {
	case !ok || l.Overflow != model.OverflowReject:
	case l.MaxMessages > 0 && backlog.Messages > lowMark(l.MaxMessages):
		return p.limitRefusal(&cur, l.MaxMessages, backlog.Messages)
	case l.MaxBytes > 0 && backlog.Bytes > lowMark(l.MaxBytes):
		return p.bytesRefusal(&cur, backlog.Bytes)
	}
	return nil
}

// limitReached makes a subscription's topic refuse, if its overflow is reject and its backlog is above the low mark.
func (p *backpressure) limitReached(sub uint64) {
	id, _ := p.machine.TopicOf(sub)
	stored, ok := p.machine.Topic(id)
	refusal := p.ongoingRefusal(sub)
	if !ok || refusal == nil {
		return
	}
	if t := p.byTopic[id]; t != nil {
		// The routers know already that the topic refuses, so only this subscription has to be recorded.
		if _, refusing := t.refusals[sub]; !refusing {
			t.refusals[sub] = refusal
			p.alarms.limitReached(sub)
		}
		return
	}
	t := &refusingTopic{id: id, view: stored.View, refusals: map[uint64]*pb.Refusal{sub: refusal}}
	p.refusing = append(p.refusing, t)
	p.byTopic[id] = t
	p.alarms.limitReached(sub)

	p.log.Warn("rejecting publishes", "address", t.view.Address, "selector", t.view.Selector,
		"subscription", refusal.Subscription, "limit", refusal.Limit, "used", refusal.Used)
	status := p.newTopicStatus()
	status.Refusing = []*pb.TopicRefusal{{Address: t.view.Address, Refusal: refusal}}
	p.announce(t, status)
}

// limitsChanged handles a subscription at its limit whose overflow has become reject, as a new leader would.
func (p *backpressure) limitsChanged(cur *shard.Cursor) {
	if p.alarms.atLimit(cur.Sub) {
		p.limitReached(cur.Sub)
	}
}

// update ends the refusals of subscriptions that have fallen to the low mark. It runs after each batch.
func (p *backpressure) update() {
	for i := 0; i < len(p.refusing); {
		t := p.refusing[i]
		for sub := range t.refusals {
			if refusal := p.ongoingRefusal(sub); refusal != nil {
				t.refusals[sub] = refusal // with the current usage
				continue
			}
			delete(t.refusals, sub)
			if backlog, limits, ok := p.machine.Usage(sub); ok && !aboveLowMark(limits, backlog) {
				p.alarms.fellBelowLimit(sub) // otherwise the next leader could refuse what this one accepts
			}
		}
		if len(t.refusals) > 0 {
			i++
		} else {
			p.stopRefusing(t) // removes element i
		}
	}
}

func (p *backpressure) topicDeleted(id uint64) {
	if t := p.byTopic[id]; t != nil {
		p.stopRefusing(t)
	}
}

func (p *backpressure) stopRefusing(t *refusingTopic) {
	delete(p.byTopic, t.id)
	p.refusing = slices.DeleteFunc(p.refusing, func(other *refusingTopic) bool { return other == t })
	p.log.Info("topic accepts publishes again", "address", t.view.Address, "selector", t.view.Selector)
	status := p.newTopicStatus()
	status.Cleared = []string{t.view.Address}
	p.announce(t, status)
}

// announce broadcasts status, or the address's complete SelectorStatus if t has a selector.
func (p *backpressure) announce(t *refusingTopic, status *pb.TopicStatus) {
	if t.view.Selector == "" {
		p.sessions.broadcast(status)
	} else {
		p.sessions.broadcast(p.selectorStatus(t.view.Address))
	}
}

func (p *backpressure) newTopicStatus() *pb.TopicStatus {
	return &pb.TopicStatus{Pressure: p.pressure.Proto()}
}

// selectorStatus lists the selectors of an address whose messages are refused.
func (p *backpressure) selectorStatus(address string) *pb.SelectorStatus {
	status := &pb.SelectorStatus{Address: address}
	for _, t := range p.refusing {
		if t.view.Address == address && t.view.Selector != "" {
			status.Refusing = append(status.Refusing, &pb.SelectorRefusal{Selector: t.view.Selector, Refusal: t.refusal()})
		}
	}
	return status
}

// welcome adds the pressure to w, sends it to a new session, and follows it with all refusing topics.
func (p *backpressure) welcome(s *session, w *pb.Welcome) {
	w.Pressure = p.pressure.Proto()
	s.sendWelcome(w)

	status := p.newTopicStatus()
	size := 0
	selectorsSent := map[string]bool{}
	for _, t := range p.refusing {
		address := t.view.Address
		if t.view.Selector != "" {
			// One SelectorStatus lists all refusing selectors of its address.
			if !selectorsSent[address] {
				selectorsSent[address] = true
				s.send(p.selectorStatus(address))
			}
			continue
		}
		entry := &pb.TopicRefusal{Address: address, Refusal: t.refusal()}
		entrySize := len(address) + refusalBytes(entry.Refusal)
		size += entrySize
		if size > maxListBytes && len(status.Refusing) > 0 {
			s.send(status)
			status = p.newTopicStatus()
			size = entrySize
		}
		status.Refusing = append(status.Refusing, entry)
	}
	if len(status.Refusing) > 0 {
		s.send(status)
	}
}

// stall describes the refusal that a subscription causes, if there is one.
func (p *backpressure) stall(cur *shard.Cursor) (*pb.Stall, bool) {
	t := p.byTopic[cur.Topic]
	if t == nil || t.refusals[cur.Sub] == nil {
		return nil, false
	}
	refusal := t.refusals[cur.Sub]
	return &pb.Stall{Reason: rpc.StallRefusing, Count: refusal.Used, Limit: refusal.Limit}, true
}

// refusingSubs yields the subscriptions that make their topic refuse.
func (p *backpressure) refusingSubs(yield func(sub uint64) bool) {
	for _, t := range p.refusing {
		for sub := range t.refusals {
			if !yield(sub) {
				return
			}
		}
	}
}

// Memory bounds the publishes that are queued at all leaders of a node. A router's window bounds only what it sends to
// one leader, and the node does not control how many routers and leaders there are. Memory is safe for concurrent use.
type Memory struct {
	// Overshoot is how far beyond the limit publishes are still taken, in bytes. It is for what routers have sent before
	// they learn that they are throttled. Set it before use.
	Overshoot int64

	limit int64
	used  atomic.Int64
	level atomic.Uint32
	wide  sync.Map // the set of rpc.Publisher that have taken their slot; see wideSlots
}

// NewMemory returns a Memory of limit bytes. Publishers are warned above 3/8 of the limit, throttled above half of it,
// and refused above all of it.
func NewMemory(limit int64) *Memory { return &Memory{limit: limit} }

// Level returns the current pressure level. To avoid flapping, a level ends 1/8 of the limit below where it begins.
func (m *Memory) Level() rpc.Level {
	full := m.limit + m.Overshoot
	low := m.limit / 2
	warn := m.limit / 8 * 3
	previous := rpc.Level(m.level.Load())
	if previous >= rpc.LevelFull {
		full -= m.limit / 8
	}
	if previous >= rpc.LevelLow {
		low -= m.limit / 8
	}
	if previous >= rpc.LevelWarn {
		warn -= m.limit / 8
	}
	level := rpc.LevelOK
	switch used := m.used.Load(); {
	case used > full:
		level = rpc.LevelFull
	case used > low:
		level = rpc.LevelLow
	case used > warn:
		level = rpc.LevelWarn
	}
	if level != previous {
		m.level.Store(uint32(level))
	}
	return level
}
