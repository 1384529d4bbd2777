package leader

import (
	"cmp"
	"slices"
	"time"

	"github.com/posthouse/posthouse/waypoint/shard"
)

// freeing is a topic of which something may be deleted.
type freeing struct {
	bytes    uint64    // what could go at its old end when that was last looked at
	since    time.Time // it changed last
	inside   time.Time // its inside was last looked at
	deleting bool      // a trim is in the command in flight or waits for one
}

// trimsAtOnce bounds the ranges of one command.
const trimsAtOnce = 64

// insideEvery bounds how often the cursors of one topic are gone through for what none of them needs.
const insideEvery = 5 * time.Second

// freed notes that something of a subscription's backlog was settled.
func (r *reign) freed(sub uint64) {
	if topic, ok := r.m.TopicOf(sub); ok {
		r.freedIn(topic)
	}
}

func (r *reign) freedIn(topic uint64) {
	if r.freeing[topic] == nil {
		r.freeing[topic] = &freeing{since: r.now, inside: r.now}
	}
}

// lookForTrims finds what may be deleted: at a topic's old end when it is much, or when no more comes; and inside a topic that
// holds more than twice what its cursors need, so that one old message does not pin the disk.
func (r *reign) lookForTrims() {
	for topic, f := range r.freeing {
		if len(r.trims) >= trimsAtOnce {
			return
		}
		st, ok := r.m.Topic(topic)
		if !ok {
			delete(r.freeing, topic)
			continue
		}
		if f.deleting {
			continue
		}
		front, some := r.m.TrimmableFront(topic)
		bytes := front.Totals().Bytes
		if bytes != f.bytes {
			f.bytes, f.since = bytes, r.now
		}
		idle := r.now.Sub(f.since) >= r.l.cfg.TrimIdle
		if some && (idle || bytes >= uint64(r.l.cfg.TrimBytes)) {
			r.addTrim(topic, front)
			continue
		}
		if !idle && r.now.Sub(f.inside) < insideEvery {
			continue
		}
		f.inside = r.now
		if r.holdsTooMuch(st) {
			for _, x := range largestFirst(r.m.Trimmable(topic)) {
				if len(r.trims) < trimsAtOnce {
					r.addTrim(topic, x)
				}
			}
		}
		if idle && !f.deleting {
			delete(r.freeing, topic) // nothing to do before something else is settled
		}
	}
}

// largestFirst sorts ranges: a command has room for some of them only. A consumer that leaves thousands of single messages unconfirmed makes
// as many ranges of one message between them, which are not to hold back the one behind, with all the rest.
func largestFirst(ranges []shard.Range) []shard.Range {
	slices.SortStableFunc(ranges, func(a, b shard.Range) int { return cmp.Compare(b.Totals().Bytes, a.Totals().Bytes) })
	return ranges
}

// holdsTooMuch says whether a topic holds more than twice the bytes of its cursors' backlogs.
func (r *reign) holdsTooMuch(st shard.Topic) bool {
	needed := uint64(0)
	for _, sub := range r.m.Subscribers(st.ID) {
		b, _ := r.m.Backlog(sub)
		if needed += b.Bytes; 2*needed >= st.Stored.Bytes {
			return false
		}
	}
	return st.Stored.Bytes > 0
}

func (r *reign) addTrim(topic uint64, x shard.Range) {
	r.freeing[topic].deleting = true
	r.trims = append(r.trims, shard.Trim{Topic: topic, Range: x})
}

// takeTrims adds to the command what is to be deleted. A later command may do it as well as this one, so it never waits.
func (r *reign) takeTrims(t *turn) {
	t.cmd.Trim = append(t.cmd.Trim, r.trims...)
	r.trims = r.trims[:0]
}

func (r *reign) trimsApplied(t *turn, res *shard.Result) {
	if len(t.cmd.Trim) == 0 {
		return
	}
	r.l.metrics.trimmed.Add(float64(res.Trimmed.Bytes))
	for _, x := range t.cmd.Trim {
		if f := r.freeing[x.Topic]; f != nil {
			f.deleting, f.since = false, r.now
		}
	}
}
