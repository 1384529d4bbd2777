package shard

import (
	"slices"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
)

// recordDedupKey remembers k, the deduplication key of the message that was just appended to the feed, so that the message is not
// stored again if its producer resends it.
//
// A producer's keys are grouped into pages, and a page is deleted as a whole (see DedupIndex). k normally goes into the
// producer's newest page. A new page is started if the producer has none, or if the leader requests one by passing a nonzero
// window.
func (ac *applyContext) recordDedupKey(feed *feed, k *DedupKey, window DedupWindow) {
	m, seq := ac.m, feed.head.Seq
	var page *dedupPage
	if p := feed.keys.producers[k.Producer]; p != nil {
		page = p.pages[len(p.pages)-1]
	}
	// A feed that was copied for an edited subscription shares the original feed's keySet, and therefore its pages. The leader
	// requests a new page for each feed separately, so all these feeds request a page in the same command. Only the first request
	// starts a page, and the other feeds add their keys to that page.
	startedInThisCommand := page != nil && feed.keys.feeds > 1 && page.number > ac.lastBefore.dedupPage
	needsNewPage := window != (DedupWindow{}) && !startedInThisCommand
	if page == nil || needsNewPage {
		m.last.dedupPage++
		page = m.Dedup.addPage(feed.keys, m.last.dedupPage, k.Producer, k.User, window)
		ac.setProto(&pb.ShardDedupPageRecord{MinVersion: pb.BaseVersion, Feed: feed.keys.id, Producer: k.Producer[:],
			WindowMillis: window.Millis, WindowMessages: window.Messages, User: k.User}, keyDedupPage, page.number)
	}
	m.Dedup.addID(page, k.ID, seq, m.time)
	ac.dedupEntries = append(ac.dedupEntries, dedupEntry{page: page.number, seq: seq, id: k.ID})
}

// dedupEntry is a message ID that the current command has added to a dedup page.
type dedupEntry struct {
	page uint64 // the page's number
	seq  uint64
	id   model.Digest
}

// writeDedupEntries writes the records of the message IDs that the command has added. They are written together, rather than each
// after its message, because Pebble inserts consecutive keys into its memtable much faster than keys that alternate between two
// ranges. The entries' pages still exist, because applyContext.run deletes pages and feeds only before the publishes.
func (ac *applyContext) writeDedupEntries() {
	for _, entry := range ac.dedupEntries {
		record := dedupEntryRecord{time: ac.m.time, id: entry.id}
		ac.value = record.append(ac.value[:0])
		ac.set(ac.value, keyDedupEntry, entry.page, entry.seq)
	}
	ac.dedupEntries = ac.dedupEntries[:0]
}

// isDuplicate reports whether the feed has stored a message with key k for a subscription that still exists. Apply uses
// isDuplicate to verify the leader's DecisionDuplicate. The check is needed because the original message may be an earlier
// publish of the same command. When the leader built that command, it could not know whether Apply would store the original.
func (t *feed) isDuplicate(k *DedupKey) bool {
	if t == nil || k == nil || t.keys.producers[k.Producer] == nil {
		return false
	}
	return slices.ContainsFunc(t.keys.producers[k.Producer].pages, func(page *dedupPage) bool {
		return page.contains(k.ID, t.firstStart)
	})
}

// deletePage deletes a dedup page, which may be nil.
func (ac *applyContext) deletePage(page *dedupPage) {
	if page == nil {
		return
	}
	ac.m.Dedup.removePage(page)
	ac.delete(keyDedupPage, page.number)
	ac.deleteAll(keyDedupEntry, page.number)
}

// releaseKeys deletes the dedup pages of a deleted feed, unless another feed shares the keySet.
func (ac *applyContext) releaseKeys(feed *feed) {
	feed.keys.feeds--
	if feed.keys.feeds > 0 {
		return
	}
	for _, p := range feed.keys.producers {
		// Iterate over a copy, because deletePage modifies p.pages.
		for _, page := range slices.Clone(p.pages) {
			ac.deletePage(page)
		}
	}
}
