package leader

import (
	"cmp"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/posthouse/posthouse/waypoint/model"
	"github.com/posthouse/posthouse/waypoint/rpc"
	"github.com/posthouse/posthouse/waypoint/shard"
)

// news is what operators are to be told of subscriptions: that one has reached a limit, once, and that it is below it again, once; and what was given
// up, summed over a while.
type news struct {
	size  crossing
	age   crossing
	grown []*topic // have messages since the last look
	given map[uint64]map[model.Cause]uint64

	nextLook, nextGiven time.Time
}

const (
	// newsEvery is how often a leader looks who has reached a limit, or left it.
	newsEvery = time.Second
	// givenEvery is how often it says what was given up.
	givenEvery = 10 * time.Second
	// newsAtOnce bounds the events of one look: when thousands reach their limits with one message, that is told in a while.
	newsAtOnce = 200
)

func (r *reign) beginNews() {
	r.news = news{size: r.bySize(), age: r.byAge(), given: map[uint64]map[model.Cause]uint64{}}
	r.news.size.begin(r.m.AtLimit(), r.now)
	r.news.age.begin(r.m.AtMaxAge(), r.now)
	r.news.nextGiven = r.now.Add(givenEvery)
}

// hasGrown notes that a subscription on a topic may have come to its limit.
func (r *reign) hasGrown(t *topic) {
	if !t.grown {
		t.grown = true
		r.news.grown = append(r.news.grown, t)
	}
}

// atLimit notes that a subscription has come to max-messages or max-bytes.
func (r *reign) atLimit(sub uint64) { r.news.size.reached(sub, r.now) }

// hasLost notes that a subscription does not get so many messages.
func (r *reign) hasLost(sub uint64, cause model.Cause, n uint64) {
	if n == 0 {
		return
	}
	r.l.metrics.given.WithLabelValues(cause.String()).Add(float64(n))
	if cause == model.CauseElsewhere {
		return // it was never for this one
	}
	if r.news.given[sub] == nil {
		r.news.given[sub] = map[model.Cause]uint64{}
	}
	r.news.given[sub][cause] += n
	switch cause {
	case model.CauseMaxMessages, model.CauseMaxBytes:
		r.atLimit(sub)
	case model.CauseMaxAge:
		r.news.age.reached(sub, r.now)
	}
}

// tellNews does so, now and then.
func (r *reign) tellNews() {
	if r.now.Before(r.news.nextLook) {
		return
	}
	r.news.nextLook = r.now.Add(newsEvery)
	r.lookWhoIsFull()
	left := newsAtOnce
	for _, c := range [...]*crossing{&r.news.size, &r.news.age} {
		left = r.tellReached(c, left)
		left = r.tellLeft(c, left)
	}
	if !r.now.Before(r.news.nextGiven) {
		r.news.nextGiven = r.now.Add(givenEvery)
		r.tellGivenUp()
	}
	r.l.metrics.full.Set(float64(len(r.news.size.full)))
}

// lookWhoIsFull finds those whose limit has no room for another message of the usual size.
func (r *reign) lookWhoIsFull() {
	for _, t := range r.news.grown {
		t.grown = false
		if st, ok := r.m.Topic(t.id); ok {
			next := st.Head.Totals.Add(shard.Totals{Messages: 1, Bytes: st.Stored.Bytes / max(st.Stored.Messages, 1)})
			for _, sub := range r.m.Overflowing(t.id, next) {
				r.atLimit(sub)
			}
		}
	}
	clear(r.news.grown)
	r.news.grown = r.news.grown[:0]
}

// takeNews adds to the command what was told.
func (r *reign) takeNews(t *turn) {
	r.news.size.take(r, t)
	r.news.age.take(r, t)
}

// tellGivenUp tells of those first that have lost most; the others' losses add up until they are told.
func (r *reign) tellGivenUp() {
	sum := func(by map[model.Cause]uint64) (n uint64) {
		for _, m := range by {
			n += m
		}
		return n
	}
	subs := slices.SortedFunc(maps.Keys(r.news.given), func(a, b uint64) int {
		return cmp.Or(cmp.Compare(sum(r.news.given[b]), sum(r.news.given[a])), cmp.Compare(a, b))
	})
	for _, sub := range subs[:min(newsAtOnce, len(subs))] {
		by := r.news.given[sub]
		delete(r.news.given, sub)
		cur, ok := r.m.Cursor(sub)
		if !ok || !newsworthy(&cur) {
			continue
		}
		e := r.event(rpc.EventDropped, &cur)
		e.Messages, e.Total, e.Causes = sum(by), forIt(&cur), map[string]uint64{}
		for cause, n := range by {
			e.Causes[cause.String()] = n
		}
		r.l.log.Info("messages of a subscription were given up", "subscription", e.Name, "id", e.Sub, "owner", e.Owner, "address", e.Address, "messages", e.Messages, "causes", e.Causes, "total", e.Total)
		r.l.cfg.Events(e)
	}
}

func (r *reign) event(kind rpc.EventKind, cur *shard.Cursor) rpc.Event {
	return rpc.Event{Time: wallNow(r.l.cfg.Raft), Kind: kind, Sub: cur.Sub, Name: cur.Name, Owner: cur.Owner, Address: cur.Address, Shard: r.l.cfg.Shard}
}

// newsworthy leaves out subscriptions that were removed, and those that events go to: else one that is at its limit would make news for ever.
func newsworthy(cur *shard.Cursor) bool {
	return !cur.Status.Removed && !strings.HasPrefix(cur.Address, "$")
}

// nearest is the limit that a backlog uses most of.
func nearest(l model.Limits, b shard.Totals) (name string, limit, used uint64) {
	if l.MaxMessages > 0 && (l.MaxBytes == 0 || float64(b.Messages)/float64(l.MaxMessages) >= float64(b.Bytes)/float64(l.MaxBytes)) {
		return model.CauseMaxMessages.String(), l.MaxMessages, b.Messages
	}
	return model.CauseMaxBytes.String(), l.MaxBytes, b.Bytes
}
