package leader

import (
	"cmp"
	"strings"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/leader/message"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

// feed is the leader's in-memory state for a shard.Feed, which is the stored messages of one view (an address with an optional
// selector). The state exists once the feed has had a publish or a link under this leader.
type feed struct {
	id     uint64
	view   shard.View
	head   uint64 // the seq of the last applied message
	recent message.Recent
	cache  *message.Cache // the shard's cache, of which recent is a part

	dispatch feedDispatch // owned by dispatcher
}

// deliveredAddress returns the address to which m was published, for rpc.Deliver.Address. The result is "" if the feed's view
// implies the address, and the subscriber therefore knows it already.
func (t *feed) deliveredAddress(m *message.Message) string {
	address := cmp.Or(m.Address, t.view.FirstAddress)
	if address == "" && strings.HasPrefix(t.view.Address, model.ExchangePrefix) {
		// This feed belongs to a queue that is bound to an exchange. The queue's consumer knows only the queue's name, so report
		// the address even if the queue has a single binding.
		return t.view.Address
	}
	return address
}

// feedTable holds the feeds and the cache of recent messages. This leader opens a feed (adds it to the table) before storing any
// message in it, so feed.head and feed.recent miss no message.
type feedTable struct {
	*env
	byID  map[uint64]*feed
	cache *message.Cache
}

func newFeedTable(e *env) *feedTable {
	return &feedTable{env: e, byID: map[uint64]*feed{}, cache: message.NewCache(e.cfg.CacheBytes)}
}

// open returns the feed with the given ID, loading it from the state machine if necessary. The result is nil if the feed does not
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

// applied invalidates the cached messages that cmd has made stale. For a replay, cmd.Prepend adds older messages to the front of
// a feed. The cache may still hold messages that the feed once stored in the same range of seqs, and has since trimmed. The
// prepended messages, or their running totals (of messages and bytes), may differ from those cached messages.
func (tt *feedTable) applied(cmd *shard.Command) {
	for _, op := range cmd.Prepend {
		if recent := tt.recent(op.Feed); recent != nil {
			recent.Invalidate(op.Through)
		}
	}
}

func (tt *feedTable) remove(id uint64) { delete(tt.byID, id) }

// recent returns a feed's cached messages, or nil if the feed is not open.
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
