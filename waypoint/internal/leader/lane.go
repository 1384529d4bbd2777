package leader

import (
	"time"

	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/rpc"
	"github.com/posthouse/posthouse/waypoint/shard"
)

// opened takes a Hello: at a moment when everything that this reign has proposed before is still to be applied, so the
// answer waits for a turn in which nothing is in flight.
func (r *reign) opened(s *session, hello *pb.Hello) {
	switch other := r.byRouter[hello.Router]; {
	case hello.Term > r.term:
		s.Refuse("")
		s.over = true
		return
	case other != nil && other.boot > hello.Incarnation:
		s.Session.Close("a later incarnation of this router is here")
		s.over = true
		return
	case other != nil:
		// Its end of that session is gone, or it is another process now.
		r.reset(other, "another session has taken its place")
	}
	r.sessions[s] = struct{}{}
	r.byRouter[s.router] = s
	s.lane = 0
	r.opening = append(r.opening, opening{s, hello.Stream})
}

// opening is a session that waits to be welcomed.
type opening struct {
	s    *session
	lane uint64 // the one it asks for
}

// openLanes welcomes those whose lane is there and adds to the command a lane for those who have none.
func (r *reign) openLanes(t *turn) {
	for _, o := range r.opening {
		if o.s.over {
			continue
		}
		if o.lane != 0 {
			lane, ok := r.m.Stream(o.lane)
			if !ok || lane.Router != o.s.router || lane.Incarnation != o.s.boot {
				o.s.Send(&pb.StreamExpired{})
				o.s.Flush()
				r.reset(o.s, "the lane is forgotten")
				continue
			}
			r.welcome(o.s, lane)
			continue
		}
		if lane, ok := r.m.FindStream(o.s.router, o.s.boot); ok {
			r.welcome(o.s, lane)
			continue
		}
		t.cmd.OpenStream = append(t.cmd.OpenStream, &shard.OpenStream{Router: o.s.router, Incarnation: o.s.boot})
		t.opens = append(t.opens, o.s)
	}
	clear(r.opening)
	r.opening = r.opening[:0]
}

// welcome opens the session: all at or below Last is answered.
func (r *reign) welcome(s *session, lane shard.PublishStream) {
	if s.over {
		return
	}
	w := &pb.Welcome{Term: r.term, Stream: lane.ID, LastSeq: lane.Last, Pressure: r.pressure.Proto()}
	for _, f := range r.m.Refusals(lane.ID) {
		w.Refused = append(w.Refused, &pb.RefusedPublish{StreamSeq: f.Number, Refusal: f.Refusal})
	}
	boundRefused(w.Refused)
	s.lane = lane.ID
	s.next = lane.Last + 1
	delete(r.silent, lane.ID)
	s.say(w)
	r.tellRefusing(s)
}

// published queues publishes for a turn. Numbers are looked at there, when nothing is in flight.
func (r *reign) published(s *session, items []rpc.PublishItem) {
	if len(s.inbox) == 0 {
		s.inbox = items
	} else {
		s.inbox = append(s.inbox, items...)
	}
	if !s.sending && len(items) > 0 {
		s.sending = true
		r.senders.push(s)
	}
}

// acked notes that a router knows its refusals up to through.
func (r *reign) acked(s *session, through uint64) {
	if through == 0 {
		return
	}
	if s.ack == 0 {
		r.acking = append(r.acking, s)
	}
	s.ack = max(s.ack, through)
}

func (r *reign) ackRefusals(t *turn) {
	for _, s := range r.acking {
		// Also of a session that has ended since: what its router knows it knows.
		if s.lane != 0 {
			t.cmd.AckRefusals = append(t.cmd.AckRefusals, &shard.AckRefusals{Stream: s.lane, Through: s.ack})
		}
		s.ack = 0
	}
	clear(r.acking)
	r.acking = r.acking[:0]
}

// answerRepeated answers, from the state, numbers that are in already.
func (r *reign) answerRepeated(s *session, from uint64) {
	lane, ok := r.m.Stream(s.lane)
	if !ok || s.over {
		return
	}
	a := &rpc.PublishAck{Through: lane.Last}
	for _, f := range r.m.Refusals(s.lane) {
		if f.Number >= from {
			refusal := f.Refusal
			a.Exceptions = append(a.Exceptions, rpc.PublishException{StreamSeq: f.Number, Refusal: refusal})
		}
	}
	s.sayAnswers(a)
}

// forgetLanes adds to the command the lanes of routers that have been silent for too long.
func (r *reign) forgetLanes(t *turn) {
	if !r.lanesDue {
		return
	}
	r.lanesDue = false
	now, idle := r.l.cfg.Raft.Now(), r.l.cfg.LaneIdle
	inUse := make(map[uint64]bool, len(r.sessions))
	for s := range r.sessions {
		inUse[s.lane] = true
	}
	for _, o := range t.opens {
		// A Hello of the same incarnation is on its way: it finds the lane or makes it.
		if lane, ok := r.m.FindStream(o.router, o.boot); ok {
			inUse[lane.ID] = true
		}
	}
	for _, lane := range r.m.Streams() {
		if inUse[lane.ID] {
			continue
		}
		// Sessions leave no trace in the state: what an earlier leader heard of it, this one can't know. And silence is what was listened to: the
		// group's clock jumps when those of a majority are set.
		silent := r.born
		if since, ok := r.silent[lane.ID]; ok {
			silent = since
		}
		if now-lane.LastActive >= idle.Milliseconds() && time.Since(silent) >= idle {
			t.cmd.DeleteStream = append(t.cmd.DeleteStream, lane.ID)
			delete(r.silent, lane.ID)
			r.l.log.Info("lane forgotten", "lane", lane.ID, "router", lane.Router)
		}
	}
}
