package leader

import (
	"context"
	"time"

	"github.com/posthouse/posthouse/waypoint/model"
	"github.com/posthouse/posthouse/waypoint/rpc"
	"github.com/posthouse/posthouse/waypoint/shard"
)

// verifyFor bounds how long a reading request waits for a majority.
const verifyFor = 3 * time.Second

// answerStats answers from the applied state, once a majority has confirmed that this is the leader: an old one would tell old
// news. What is in flight is the reign's own and taken before.
func (r *reign) answerStats(q *request) {
	subs := q.stats.Subs
	if len(subs) == 0 {
		subs = r.m.Subs()
	}
	live := make([]rpc.CursorStats, len(subs))
	for i, sub := range subs {
		live[i] = r.liveStats(sub)
	}
	raft, m, rates := r.l.cfg.Raft, r.m, &r.l.rates
	r.wg.Go(func() {
		ctx, cancel := context.WithTimeout(r.ctx, verifyFor)
		defer cancel()
		if err := raft.VerifyLeader(ctx); err != nil {
			q.reply(nil, &rpc.UnavailableError{Text: "no majority confirms this leader: " + err.Error()})
			return
		}
		var out rpc.StatsResponse
		for i := range live {
			ok, err := readStats(m, rates, &live[i], raft)
			if err != nil {
				q.reply(nil, &rpc.UnavailableError{Text: err.Error()})
				return
			}
			if ok {
				out.Stats = append(out.Stats, live[i])
			}
		}
		answer(q.reply, out)
	})
}

// liveStats is what the reign knows beyond the state.
func (r *reign) liveStats(sub uint64) rpc.CursorStats {
	s := rpc.CursorStats{Sub: sub}
	if cur, ok := r.m.Cursor(sub); ok {
		s.Stalls = r.stalls(&cur)
	}
	c := r.cursors[sub]
	if c == nil {
		return s
	}
	s.InFlight = uint64(c.flight.held())
	s.Parked = uint64(c.flight.in(parked))
	if c.shared != nil {
		s.Links = uint64(c.shared.links)
	}
	if k := c.link; k != nil && !k.silent {
		s.Router, s.Links = k.s.router, 1
	}
	return s
}

// readStats adds what the state says; false if there is no such cursor.
func readStats(m *shard.Machine, rates *rates, s *rpc.CursorStats, clock Clock) (bool, error) {
	cur, ok := m.Cursor(s.Sub)
	if !ok {
		return false, nil
	}
	s.Messages, s.Bytes = cur.Backlog.Messages, cur.Backlog.Bytes
	s.Acked, s.Dropped = cur.Acked.Messages, cur.Dropped.Messages
	s.Stored = s.Acked + s.Dropped + s.Messages
	s.Unreported = cur.Gap.Messages + cur.Missed.Messages
	if cur.SuspendCause != 0 {
		s.SuspendCause, s.SuspendedAt, s.Skipped = cur.SuspendCause.String(), clock.Timeline().Wall(cur.SuspendedAt), cur.Missed.Messages
	}
	s.Floor = cur.Floor.Seq
	for cause, t := range cur.ByCause {
		if t.Messages > 0 {
			if s.Causes == nil {
				s.Causes = map[string]uint64{}
			}
			s.Causes[model.Cause(cause).String()] = t.Messages
		}
	}
	if t, ok := m.Topic(cur.Topic); ok {
		s.Head = t.Head.Seq
		s.Pinned = pinned(t, cur)
	}
	old, err := readOldest(m, s.Sub)
	if old.is {
		s.OldestMs = uint64(age(clock, old.time))
	}
	s.LostSince = clock.Timeline().Wall(cur.LostSince)
	s.Lost = rpc.Amount(lost(&cur))
	s.Forecast = rates.outlook(&cur, time.Now(), time.Duration(s.OldestMs)*time.Millisecond)
	return true, err
}
