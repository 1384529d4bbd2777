package leader

import (
	"github.com/posthouse/posthouse/raft/clustertime"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

// topic is the leader's record of a topic that has had a publish or a link in this epoch.
type topic struct {
	id     uint64
	view   shard.View
	head   uint64 // the seq of its last applied message
	recent recentMessages

	dispatch topicDispatch // owned by dispatch
}

// topicTable holds the topics and the cache of their recent messages. A topic's record is created before the first
// message of the epoch is stored in it, so its head and its cache miss no message.
type topicTable struct {
	*env
	byID  map[uint64]*topic
	cache messageCache
}

func newTopicTable(e *env) *topicTable {
	return &topicTable{env: e, byID: map[uint64]*topic{}, cache: messageCache{limit: e.cfg.CacheBytes}}
}

// open returns a topic's record, creating it from the state machine if necessary. It returns nil if the topic does not
// exist.
func (tt *topicTable) open(id uint64) *topic {
	if t := tt.byID[id]; t != nil {
		return t
	}
	stored, ok := tt.machine.Topic(id)
	if !ok {
		return nil
	}
	t := &topic{id: id, view: stored.View, head: stored.Head.Seq, recent: recentMessages{base: stored.Head.Seq}}
	tt.byID[id] = t
	return t
}

func (tt *topicTable) remove(id uint64) { delete(tt.byID, id) }

// recent returns a topic's cached messages, or nil if it has no record.
func (tt *topicTable) recent(id uint64) *recentMessages {
	if t := tt.byID[id]; t != nil {
		return &t.recent
	}
	return nil
}

// append records a message that has been applied.
func (tt *topicTable) append(t *topic, m message) {
	t.head = m.seq
	tt.cache.push(&t.recent, m)
}

// message is a stored message in memory, with or without its payload. before and after are the running totals of its
// topic without and with the message, and time is when it was stored, by the Raft group's clock.
type message struct {
	seq         uint64
	time        int64
	expiry      shard.Expiry
	delay       shard.Delay
	group       uint64 // see shard.StreamPublish.Group
	before      shard.Totals
	after       shard.Totals
	payload     []byte       // nil if the payload is not in memory
	shared      bool         // other topics store it too
	address     string       // where it was published; empty unless the topic has a pattern
	tailSize    uint64       // the bytes of a large message that follow payload; they are only on disk
	annotations *annotations // set by the subscription that the message was read for; may be nil
}

// messageOverhead is the approximate size of a message in memory, without its payload.
const messageOverhead = 160

// messageCache bounds the recently stored messages of all topics together, and evicts the oldest first. It has payloads
// only for topics with a link, so that a consumer that keeps up causes no disk reads. It has the positions for all
// topics, so that a limit can find the messages to drop without reading.
type messageCache struct {
	limit int64
	bytes int64
	order ring[*recentMessages] // one entry per cached message, oldest first
}

// recentMessages is one topic's part of the messageCache: all of its messages with a seq above base.
type recentMessages struct {
	base uint64
	list ring[message]
}

// push adds the newest message of a topic.
func (c *messageCache) push(r *recentMessages, m message) {
	r.list.push(m)
	c.order.push(r)
	c.bytes += int64(len(m.payload)+len(m.address)) + messageOverhead
	for c.bytes > c.limit && c.order.len() > 0 {
		// The oldest message of the cache is the first one of its topic, which may be another topic.
		r := c.order.pop()
		old := r.list.pop()
		r.base = old.seq
		c.bytes -= int64(len(old.payload)+len(old.address)) + messageOverhead
		if r.list.len() == 0 {
			r.list = ring[message]{} // the buffer would take nearly as much memory as a subscription
		}
	}
}

// covers reports whether all messages above seq are cached.
func (r *recentMessages) covers(seq uint64) bool { return seq >= r.base }

// after returns the first cached message above seq, or nil. The pointer is valid until the next push.
func (r *recentMessages) after(seq uint64) *message {
	return r.firstWhere(seq, func(*message) bool { return true })
}

// at returns the cached message at seq, or nil.
func (r *recentMessages) at(seq uint64) *message {
	if seq == 0 {
		return nil
	}
	if m := r.after(seq - 1); m != nil && m.seq == seq {
		return m
	}
	return nil
}

// firstWhere returns the first cached message above seq that satisfies f, or nil. f must be monotonic.
func (r *recentMessages) firstWhere(seq uint64, f func(*message) bool) *message {
	i := r.list.search(func(m *message) bool { return m.seq > seq && f(m) })
	if i == r.list.len() {
		return nil
	}
	return r.list.at(i)
}

// asRange returns the range that contains only this message.
func (m *message) asRange() shard.Range {
	return shard.Range{From: m.seq, Through: m.seq, Before: m.before, After: m.after}
}

// due returns the elapsed time from which the message may be delivered, or 0 if it was not delayed when it was stored.
// The result is valid until the timeline changes; see shard.Delay.Due.
func (m *message) due(timeline *clustertime.Timeline) int64 { return m.delay.Due(m.time, timeline) }

// size returns the bytes that the message takes of a session's delivery window.
func (m *message) size() int {
	if m.annotations == nil {
		return len(m.payload)
	}
	return len(m.payload) + len(m.annotations.encoded)
}

// annotationVersion returns the version of the annotations that were read with the message, or 0 if it had none.
func (m *message) annotationVersion() uint32 {
	if m.annotations == nil {
		return 0
	}
	return m.annotations.version
}

// memory returns the approximate bytes that the message takes in a buffer.
func (m *message) memory() int64 { return int64(m.size()) + messageOverhead }
