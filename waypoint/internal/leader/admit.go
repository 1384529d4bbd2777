package leader

import (
	"log/slog"
	"slices"

	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/model"
	"github.com/posthouse/posthouse/waypoint/rpc"
	"github.com/posthouse/posthouse/waypoint/shard"
)

// rejector is a subscription with overflow `reject` that may come to its limit in a turn.
type rejector struct {
	cur     shard.Cursor
	backlog shard.Totals // with what the command does to it so far
	refused bool         // it refused something, or has come to its limit exactly
}

func (r *reign) newRejector(cur shard.Cursor, p *plan) *rejector {
	j := &rejector{cur: cur, backlog: cur.Backlog}
	if p != nil && j.backlog.Covers(p.settled) {
		j.backlog = j.backlog.Sub(p.settled)
	}
	return j
}

// take counts a message that was kept.
func (j *rejector) take(size shard.Totals) {
	j.backlog = j.backlog.Add(size)
	if l := j.cur.Limits; l.MaxMessages > 0 && j.backlog.Messages >= l.MaxMessages || l.MaxBytes > 0 && j.backlog.Bytes >= l.MaxBytes {
		j.refused = true
	}
}

// refusal is why a message of that size is not taken, nil if it is.
func (j *rejector) refusal(size shard.Totals, retry uint32) *pb.Refusal {
	l, with := j.cur.Limits, j.backlog.Add(size)
	f := &pb.Refusal{Condition: condLimit, Subscription: j.cur.Name, Reason: uint32(model.ReasonLimit), RetryAfterMs: retry}
	switch {
	case l.MaxMessages > 0 && with.Messages > l.MaxMessages:
		f.Limit, f.Used = l.MaxMessages, j.backlog.Messages
	case l.MaxBytes > 0 && with.Bytes > l.MaxBytes:
		f.Limit, f.Used = l.MaxBytes, j.backlog.Bytes
	default:
		return nil
	}
	return f
}

// refusedBy says why topics don't take a message of that size, for all or for one alone; nil if they do.
func (r *reign) refusedBy(into []*topicTurn, only uint64, size shard.Totals) *pb.Refusal {
	for _, at := range into {
		if p := r.topics[at.id]; p != nil && len(p.refusing) > 0 {
			f := p.refusal()
			return f
		}
		for _, j := range at.rejectors {
			if only != 0 && only != j.cur.Sub {
				continue
			}
			if f := j.refusal(size, r.retryAfter()); f != nil {
				j.refused = true
				return f
			}
		}
	}
	return nil
}

// refusal names one of those who refuse: always the same one, while it does.
func (p *topic) refusal() *pb.Refusal {
	lowest := uint64(1<<64 - 1)
	for sub := range p.refusing {
		lowest = min(lowest, sub)
	}
	return p.refusing[lowest]
}

// checkRefusing brings up to date which topics refuse: from the limit on, until the backlog is down to the low mark.
func (r *reign) checkRefusing(t *turn) {
	for _, at := range t.topics {
		for _, j := range at.rejectors {
			if j.refused {
				r.mayRefuse(at.id, j.cur.Sub)
			}
		}
	}
	for _, p := range r.refusing {
		before := len(p.refusing)
		for sub := range p.refusing {
			if f, still := r.refusesYet(sub); still {
				p.refusing[sub] = f // what is used now
				continue
			}
			delete(p.refusing, sub)
			if backlog, limits, ok := r.m.Usage(sub); ok && !aboveLowMark(limits, backlog) {
				r.news.size.passed(sub) // else the next leader might refuse what this one takes
			}
		}
		if before > 0 && len(p.refusing) == 0 {
			r.refusingChanged(p)
		}
	}
	r.refusing = slices.DeleteFunc(r.refusing, func(p *topic) bool { return len(p.refusing) == 0 })
}

// beginRefusing has topics refuse that an earlier leader had refuse: for those who have reached their limit and not left it since, though there may be room by
// now. Who is as full and never was at its limit stops nobody.
func (r *reign) beginRefusing() {
	for _, sub := range r.m.AtLimit() {
		if cur, ok := r.m.Cursor(sub); ok {
			r.mayRefuse(cur.Topic, sub)
		}
	}
}

// mayRefuse has a topic refuse for a subscription, if it is above its low mark.
func (r *reign) mayRefuse(topic, sub uint64) {
	p := r.topic(topic)
	f, refuses := r.refusesYet(sub)
	if p == nil || !refuses || p.refusing[sub] != nil {
		return
	}
	if len(p.refusing) == 0 {
		p.refusing = map[uint64]*pb.Refusal{}
		r.refusing = append(r.refusing, p)
	}
	p.refusing[sub] = f
	r.atLimit(sub)
	if len(p.refusing) == 1 {
		r.refusingChanged(p)
	}
}

// refusesYet says whether a subscription that has refused still does, and why.
func (r *reign) refusesYet(sub uint64) (*pb.Refusal, bool) {
	cur, ok := r.m.Cursor(sub)
	if !ok || cur.Limits.Overflow != model.OverflowReject {
		return nil, false
	}
	f := &pb.Refusal{Condition: condLimit, Subscription: cur.Name, Reason: uint32(model.ReasonLimit), RetryAfterMs: r.retryAfter()}
	switch l, b := cur.Limits, cur.Backlog; {
	case l.MaxMessages > 0 && b.Messages > lowMark(l.MaxMessages):
		f.Limit, f.Used = l.MaxMessages, b.Messages
	case l.MaxBytes > 0 && b.Bytes > lowMark(l.MaxBytes):
		f.Limit, f.Used = l.MaxBytes, b.Bytes
	default:
		return f, false
	}
	return f, true
}

// refusingChanged tells all agents whether a topic refuses now.
func (r *reign) refusingChanged(p *topic) {
	m, selector := &pb.TopicStatus{}, slog.String("selector", p.view.Selector)
	if len(p.refusing) > 0 {
		f := p.refusal()
		m.Refusing = []*pb.TopicRefusal{{Address: p.view.Address, Refusal: f}}
		r.l.log.Warn("topic refuses publishes", "address", p.view.Address, selector, "subscription", f.Subscription, "limit", f.Limit, "used", f.Used)
	} else {
		m.Cleared = []string{p.view.Address}
		r.l.log.Info("topic takes publishes again", "address", p.view.Address, selector)
	}
	if p.view.Selector == "" {
		r.tellTopics(m)
	} else {
		r.tellAll(r.selections(p.view.Address))
	}
}

// tellTopics tells all agents something about topics, and with it the pressure.
func (r *reign) tellTopics(m *pb.TopicStatus) {
	m.Pressure = r.pressure.Proto()
	r.tellAll(m)
}

func (r *reign) tellAll(m rpc.Message) {
	for s := range r.sessions {
		if s.lane != 0 {
			s.say(m)
		}
	}
}

// tellRefusing tells a new session all topics that refuse.
func (r *reign) tellRefusing(s *session) {
	m, bytes := &pb.TopicStatus{Pressure: r.pressure.Proto()}, 0
	selecting := map[string]bool{}
	for _, p := range r.refusing {
		if p.view.Selector != "" {
			if !selecting[p.view.Address] {
				selecting[p.view.Address] = true
				s.say(r.selections(p.view.Address))
			}
			continue
		}
		f := &pb.TopicRefusal{Address: p.view.Address, Refusal: p.refusal()}
		if bytes += len(f.Address) + refusalBytes(f.Refusal); bytes > listBytes && len(m.Refusing) > 0 {
			s.say(m)
			m, bytes = &pb.TopicStatus{Pressure: r.pressure.Proto()}, len(f.Address)+refusalBytes(f.Refusal)
		}
		m.Refusing = append(m.Refusing, f)
	}
	if len(m.Refusing) > 0 {
		s.say(m)
	}
}
