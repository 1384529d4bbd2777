package leader

import (
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

// Each method in this file passes an event, such as the deletion of a cursor, to all components that the event affects. The
// component that detects an event calls the method as a callback, and so need not know the other components.
//
// A cursor (shard.Cursor) is the replicated state of one subscription. The cursor reads from a feed, which is the log of the
// stored messages that match the subscription's address and selector.

func (s *leaderState) sessionClosed(closed *session) {
	s.ingest.SessionClosed(closed.stream)
	s.links.sessionClosed(closed)
}

func (s *leaderState) limitsChanged(cur *shard.Cursor) {
	s.limiter.LimitsChanged(cur)
	s.lastValues.Update(cur.Sub)
	s.deadLetters.scanLater(cur.Sub)
	s.backpressure.LimitsChanged(cur)
	s.dispatcher.limitsChanged(cur)
}

// keysLoaded is called when a last-value subscription, which keeps only the newest message for each key, has loaded its index of
// message keys. It starts the evictions and deliveries that have waited for the index.
func (s *leaderState) keysLoaded(cur *shard.Cursor) {
	s.limiter.LimitsChanged(cur)
	if c := s.dispatcher.find(cur.Sub); c != nil {
		s.dispatcher.wake(c)
	}
}

func (s *leaderState) diskLimitChanged(cur *shard.Cursor) {
	s.limiter.MaybeResume(cur.Sub)
	s.trimmer.Watch(cur.Feed)
}

// cursorSought is called after a seek, with the cursor's new state.
func (s *leaderState) cursorSought(cur *shard.Cursor) {
	s.dispatcher.restart(s.dispatcher.find(cur.Sub), cur, s.deadLetters.moveDropped)
	// The cursor is not deleted. This call only makes the limiter forget that the subscription was suspended (full), which a seek
	// ends.
	s.limiter.CursorDeleted(cur.Sub)
	for cause := range model.Cause(model.NumCauses) {
		s.alarms.CountDropped(cur.Sub, cause, cur.LossesSinceSeek(cause).Messages)
	}
	s.limitsChanged(cur)
	s.rates.Restart(cur, s.epoch.Now())
	s.trimmer.Watch(cur.Feed)
}

// cursorRebound is called after a subscription's address or selector (together, its View) has changed. The cursor may then read
// from another feed.
func (s *leaderState) cursorRebound(before, after *shard.Cursor) {
	t := s.feeds.open(after.Feed)
	t.view = after.View
	s.dispatcher.moveTo(after.Sub, t)
	s.ingest.ForgetSelector(after.Feed)
	s.transactions.Rebound()
	s.backpressure.Rebound(before, after)
	s.diskLimits.Update(after)
	s.limitsChanged(after)
	s.trimmer.Watch(before.Feed)
	s.trimmer.Watch(after.Feed)
}

// cursorDeleted is called after a deletion, with the cursor's last state.
func (s *leaderState) cursorDeleted(cur *shard.Cursor) {
	s.limiter.CursorDeleted(cur.Sub)
	s.lastValues.Update(cur.Sub)
	s.diskLimits.Remove(cur.Sub)
	s.rates.Remove(cur.Sub)
	s.idleQueues.remove(cur.Sub)
	s.links.cursorDeleted(cur.Sub)
	s.deadLetters.cursorDeleted(cur.Sub)
	if _, ok := s.machine.Feed(cur.Feed); !ok {
		s.feeds.remove(cur.Feed)
		s.ingest.ForgetSelector(cur.Feed)
		s.backpressure.FeedDeleted(cur.Feed)
	}
	s.trimmer.Watch(cur.Feed)
}
