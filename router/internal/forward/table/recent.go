package table

import (
	"container/list"
	"sync"
	"time"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/router/internal/syncutil"
)

// recentTopicTime is how long an address still counts as a topic after its last non-durable subscriber has left. Within this
// time, the subscriber or its router can restart without causing rejections for the publishers (G16).
const recentTopicTime = 10 * time.Minute

// recentTopics remembers the addresses and patterns that have recently lost their last non-durable subscriber. Every interior
// router knows the subscribers of the whole network, so each router keeps its own list. When the list is full, the oldest entry
// is evicted early. That loses no message, because it can only turn the outcome accepted into a rejection.
type recentTopics struct {
	bound   int64           // in bytes
	changed syncutil.Signal // see Table.TopicsChanged

	mu      sync.Mutex
	entries list.List // of recentTopic, oldest first
	byName  model.PatternMap[*list.Element]
	bytes   int64
}

type recentTopic struct {
	name string
	left time.Time
}

// recentTopicBytes estimates the memory of an entry, with its nodes in the index.
func recentTopicBytes(name string) int64 { return int64(patternOverhead + 2*len(name)) }

func (r *recentTopics) add(name string, now time.Time) {
	if model.BeginsWithWildcard(name) {
		// Such a subscriber, typically someone who looks at all traffic with "#", says nothing about any one address. Remembering it
		// would make the router discard the messages for every misspelled queue.
		return
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	if earlier, ok := r.byName.Get(name); ok {
		r.removeLocked(earlier)
	}
	r.byName.Set(name, r.entries.PushBack(recentTopic{name, now}))
	r.bytes += recentTopicBytes(name)
	for r.bytes > r.bound {
		r.removeLocked(r.entries.Front())
	}
}

func (r *recentTopics) removeLocked(e *list.Element) {
	name := r.entries.Remove(e).(recentTopic).name
	r.byName.Delete(name)
	r.bytes -= recentTopicBytes(name)
}

func (r *recentTopics) expire(now time.Time) {
	r.mu.Lock()
	defer r.mu.Unlock()
	for r.entries.Len() > 0 && now.Sub(r.entries.Front().Value.(recentTopic).left) >= recentTopicTime {
		r.removeLocked(r.entries.Front())
		r.changed.Notify()
	}
}

// subscribed is called when an address or pattern gets its first subscriber.
func (r *recentTopics) subscribed(name string) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if _, known := r.byName.Get(name); !known {
		r.changed.Notify()
	}
}

func (r *recentTopics) matches(address string) bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	_, found := r.byName.First(address)
	return found
}

// IsKnownTopic reports whether a has a non-durable subscriber at any router, or has had one within recentTopicTime. Subscribers
// that are unreachable or have a selector count. So do those of a matching pattern, but only while they are attached if the pattern
// begins with a wildcard.
func (a *Address) IsKnownTopic() bool {
	return a.Targets().hasTopicSubscribers() || a.table.recent.matches(a.Name)
}

// RememberTopic makes an address or pattern known for recentTopicTime. It is for the non-durable subscriptions that the store
// holds instead of the table: replays and shared subscriptions.
func (t *Table) RememberTopic(name string) {
	t.recent.add(name, time.Now())
	t.recent.changed.Notify()
}

// KnownTopics returns the addresses and patterns that make IsKnownTopic true. Those that still have a subscriber come last, so
// that RestoreTopics evicts them last. A name may appear twice.
func (t *Table) KnownTopics() (names []string) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.recent.mu.Lock()
	for e := t.recent.entries.Front(); e != nil; e = e.Next() {
		names = append(names, e.Value.(recentTopic).name)
	}
	t.recent.mu.Unlock()
	for name, a := range t.addresses {
		if a.balancer == nil && !a.IsTemporary() && a.exact.Load().hasTopicSubscribers() {
			names = append(names, name)
		}
	}
	return names
}

// TopicsChanged returns a channel that signals when a topic has become known or has expired.
func (t *Table) TopicsChanged() <-chan struct{} { return t.recent.changed }

// RestoreTopics takes the KnownTopics of an earlier process. Each gets the full recentTopicTime, because its subscribers could
// not return while the router was down.
func (t *Table) RestoreTopics(names []string) {
	for _, name := range names {
		t.recent.add(name, time.Now())
	}
}

func (t *Targets) hasTopicSubscribers() bool { return t.hasLocal() || !t.audience.IsEmpty() }
