package leader

import (
	"slices"
	"time"

	"github.com/posthouse/posthouse/waypoint/model"
	"github.com/posthouse/posthouse/waypoint/shard"
)

// names are the messages that a command keeps of one topic's producers.
type names map[model.Digest]*named

type named struct {
	ids     map[model.Digest]struct{}
	highest uint64 // of those that are numbers (shard.Ordinal)
}

func (n *names) add(k *shard.DedupKey) {
	if *n == nil {
		*n = names{}
	}
	x := (*n)[k.Producer]
	if x == nil {
		x = &named{ids: map[model.Digest]struct{}{}}
		(*n)[k.Producer] = x
	}
	x.ids[k.ID] = struct{}{}
	x.highest = max(x.highest, shard.Ordinal(k.ID))
}

// passed says whether a later message of its producer's is kept than one that is not known, so that it would come out of order.
func (r *reign) passed(into []*topicTurn, k *shard.DedupKey) bool {
	n := shard.Ordinal(k.ID)
	return n != 0 && slices.ContainsFunc(into, func(at *topicTurn) bool {
		return at.names[k.Producer] != nil && at.names[k.Producer].highest > n || r.m.Dedup.Superseded(at.id, k)
	})
}

// name has a publish say what it is known by, in each of the topics that would keep it, and says whether it is: whether one of them has kept it before, or does by this command.
func (r *reign) name(t *turn, x *take, p *shard.StreamPublish) (known bool) {
	of := x.item.Key
	p.Key = &shard.DedupKey{Producer: model.Digest(of.Producer), ID: model.Digest(of.ID)}
	also := p.SelectorTopics
	for _, at := range x.into {
		page, before := r.pageIn(t, at, p.Key, shard.DedupWindow(of.Window))
		if known = known || before; at == x.topic {
			p.Key.Page = page
		} else {
			also[0].Page, also = page, also[1:]
		}
	}
	return known
}

// pageIn is the window of the page that a message begins in a topic, the zero Window if it begins none; or says that it is known there.
func (r *reign) pageIn(t *turn, at *topicTurn, key *shard.DedupKey, window shard.DedupWindow) (begins shard.DedupWindow, known bool) {
	var ids map[model.Digest]struct{}
	if x := at.names[key.Producer]; x != nil {
		ids = x.ids
	}
	if _, known := ids[key.ID]; known {
		return begins, true
	}
	known, page := r.m.Dedup.Find(at.id, key, window, r.l.cfg.Raft.Now(), t.cmd.DeleteDedupPage)
	if !known && page == 0 && len(ids) == 0 {
		begins = window
	}
	return begins, known
}

// pagesEvery is how often the leader looks for what need not be remembered any more.
const pagesEvery = time.Second

// forgetPages adds to the command what need not be remembered of producers any more, or can't be.
func (r *reign) forgetPages(t *turn) {
	most := r.l.cfg.KnownBytes
	if _, bytes := r.m.Dedup.Usage(); bytes == 0 || !r.pagesDue && bytes <= most {
		return
	}
	r.pagesDue = false
	t.cmd.DeleteDedupPage = append(t.cmd.DeleteDedupPage, r.m.Dedup.ObsoletePages(r.l.cfg.Raft.Now(), most)...)
}
