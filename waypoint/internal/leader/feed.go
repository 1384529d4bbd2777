package leader

import (
	"cmp"
	"strings"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/leader/message"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

// feed is the leader's record of a topic that has had a publish or a link in this epoch.
type feed struct {
	id     uint64
	view   shard.View
	head   uint64 // the seq of its last applied message
	recent message.Recent
	cache  *message.Cache // that recent is a part of

	dispatch feedDispatch // owned by dispatch
}

// deliveredAddress returns the address that a delivery of m reports, or "" if the subscriber knows where m was published.
func (t *feed) deliveredAddress(m *message.Message) string {
	address := cmp.Or(m.Address, t.view.FirstAddress)
	if address == "" && strings.HasPrefix(t.view.Address, model.ExchangePrefix) {
		// The consumer of a bound queue knows only the queue's name, even if the queue has a single binding.
		return t.view.Address
	}
	return address
}

// feedTable holds the topics and the cache of their recent messages. A topic's record is created before the first
// message of the epoch is stored in it, so its head and its cache miss no message.
type feedTable struct {
	*env
	byID  map[uint64]*feed
	cache *message.Cache
}

func newFeedTable(e *env) *feedTable {
	return &feedTable{env: e, byID: map[uint64]*feed{}, cache: message.NewCache(e.cfg.CacheBytes)}
}

// open returns a topic's record, creating it from the state machine if necessary. It returns nil if the topic does not
// exist.
func (tt *feedTable) open(id uint64) *feed {
	if t := tt.byID[id]; t != nil {
		return t
	}
	stored, ok := tt.machine.Feed(id)
	if !ok {
		return nil
	}
	t := &feed{id: id, view: stored.View, head: stored.Head.Seq, recent: message.NewRecent(stored.Head.Seq), cache: tt.cache}
	tt.byID[id] = t
	return t
}

// applied follows the topics that a command has extended backward. The cache may still have messages that were trimmed
// there, which have not come back or have other totals now.
func (tt *feedTable) applied(cmd *shard.Command) {
	for _, op := range cmd.Prepend {
		if recent := tt.recent(op.Feed); recent != nil {
			recent.Invalidate(op.Through)
		}
	}
}

func (tt *feedTable) remove(id uint64) { delete(tt.byID, id) }

// recent returns a topic's cached messages, or nil if it has no record.
func (tt *feedTable) recent(id uint64) *message.Recent {
	if t := tt.byID[id]; t != nil {
		return &t.recent
	}
	return nil
}

// Append records a message that has been applied.
func (t *feed) Append(m message.Message) {
	t.head = m.Seq
	t.cache.Push(&t.recent, m)
}
