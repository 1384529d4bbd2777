package ingest

import (
	"crypto/sha256"
	"slices"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/leader/batch"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

// Deduplication lets a producer send a message again without having it stored twice. Such a publish has a key, which consists of
// the producer and the message ID. A publish can go into several feeds (logs of messages), one for each address or pattern and
// selector that matches. The publish is a duplicate if any of these feeds already has the key, either in the state machine or
// from an earlier publish in the same batch.
//
// The state machine stores a producer's keys in groups, called pages, and later deletes a whole page at a time.

// batchKeys holds the keys of the messages that a batch stores in one feed, by producer.
type batchKeys map[model.Digest]*producerKeys

type producerKeys struct {
	ids     map[model.Digest]struct{}
	highest uint64 // the highest numeric message ID among ids (shard.Ordinal)
}

func (k *batchKeys) add(key *shard.DedupKey) {
	if *k == nil {
		*k = batchKeys{}
	}
	producer := (*k)[key.Producer]
	if producer == nil {
		producer = &producerKeys{ids: map[model.Digest]struct{}{}}
		(*k)[key.Producer] = producer
	}
	producer.ids[key.ID] = struct{}{}
	producer.highest = max(producer.highest, shard.Ordinal(key.ID))
}

// checkDuplicate reports whether the publish is a duplicate. It also sets op.Key. For each feed in which the key must start a new
// page, it sets Page: in op.Key for the unfiltered feed, and in the element of op.FilteredFeeds for any other feed.
func (in *Ingest) checkDuplicate(b *batch.Batch, p *publish, op *shard.StreamPublish) (duplicate bool) {
	key := p.item.Key
	op.Key = &shard.DedupKey{Producer: p.feed.scopeProducer(key.Producer), ID: key.ID}
	// The loop walks p.into (the feeds that store the message) and op.FilteredFeeds in step. The two lists have the same order,
	// but the second omits the unfiltered feed, p.feed. The loop visits every feed, even after finding a duplicate.
	selected := op.FilteredFeeds
	for _, t := range p.into {
		newPage, found := in.findKey(b, t, op.Key, shard.DedupWindow(key.Window))
		duplicate = duplicate || found
		if newPage != (shard.DedupWindow{}) {
			// A new page is charged to the user whose key starts the page.
			op.Key.User = p.payer
		}
		if t == p.feed {
			op.Key.Page = newPage
		} else {
			selected[0].Page = newPage
			selected = selected[1:]
		}
	}
	return duplicate
}

// scopeProducer returns a digest that combines a producer with t's address. A producer may use the same message ID on two
// addresses. Without the address in the key, the feed of a pattern that matches both would take the second message for a
// duplicate.
func (t *batchFeed) scopeProducer(producer model.Digest) model.Digest {
	if producer != t.producer || t.scoped == (model.Digest{}) {
		sum := sha256.Sum256(append(producer[:], t.view.Address...))
		t.producer = producer
		t.scoped = model.Digest(sum[:len(t.scoped)])
	}
	return t.scoped
}

// findKey reports whether the feed t has the key, either from an earlier publish in b or in the state machine. window is the
// publish's deduplication window. If the key is new and must start a page, newPage is that window, which the page will have.
// Otherwise newPage is zero.
func (in *Ingest) findKey(
	b *batch.Batch, t *batchFeed, key *shard.DedupKey, window shard.DedupWindow,
) (newPage shard.DedupWindow, found bool) {
	producer := t.keys[key.Producer]
	if producer != nil {
		if _, ok := producer.ids[key.ID]; ok {
			return newPage, true
		}
	}
	found, page := in.cfg.Machine.Dedup.Find(t.ID, key, window, in.cfg.Raft.Now(), b.Cmd.DeleteDedupPage)
	// A new key needs no new page if the producer's last stored page can take the key (page is not 0), or if the batch already
	// has a key of this producer (producer is not nil), whose page the new key joins.
	if !found && page == 0 && producer == nil {
		newPage = window
	}
	return newPage, found
}

// hasLaterMessage reports whether the key has a numeric message ID, and any of the feeds has stored a higher ID from the same
// producer. A producer publishes numeric IDs in increasing order, so storing the message would then reorder the producer's
// messages.
func (in *Ingest) hasLaterMessage(feeds []*batchFeed, key *shard.DedupKey) bool {
	n := shard.Ordinal(key.ID)
	return n != 0 && slices.ContainsFunc(feeds, func(t *batchFeed) bool {
		producer := t.keys[key.Producer]
		return (producer != nil && producer.highest > n) || in.cfg.Machine.Dedup.Superseded(t.ID, key)
	})
}
