package shard

import (
	"slices"

	"github.com/posthouse/posthouse/waypoint/internal/pb"
)

// recordDedupKey records k as the key of the topic's last message. It starts a new page (see DedupIndex) if window is
// nonzero or the producer has none.
func (ac *applyContext) recordDedupKey(topic *topic, k *DedupKey, window DedupWindow) {
	m, seq := ac.m, topic.head.Seq
	var page *dedupPage
	if p := topic.keys.producers[k.Producer]; p != nil {
		page = p.pages[len(p.pages)-1]
	}
	// The leader requests a new page for each topic separately, so all topics that share a keySet request one in the same
	// command. Only the first request starts a page, and the other topics add their keys to that page.
	startedInThisCommand := page != nil && topic.keys.topics > 1 && page.number > ac.lastBefore.dedupPage
	needsNewPage := window != (DedupWindow{}) && !startedInThisCommand
	if page == nil || needsNewPage {
		m.last.dedupPage++
		page = m.Dedup.addPage(topic.keys, m.last.dedupPage, k.Producer, k.User, window)
		ac.setProto(&pb.ShardDedupPageRecord{MinVersion: pb.BaseVersion, Topic: topic.keys.id, Producer: k.Producer[:],
			WindowMillis: window.Millis, WindowMessages: window.Messages, User: k.User}, keyDedupPage, page.number)
	}
	m.Dedup.addID(page, k.ID, seq, m.time)
	record := dedupEntryRecord{time: m.time, id: k.ID}
	ac.value = record.append(ac.value[:0])
	ac.set(ac.value, keyDedupEntry, page.number, seq)
}

// isDuplicate reports whether the topic has stored a message with key k for a subscription that still exists. Apply
// verifies this because the leader may have matched a publish in the same command, whose outcome it could not know.
func (t *topic) isDuplicate(k *DedupKey) bool {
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

// releaseKeys deletes the dedup pages of a deleted topic, unless another topic shares them.
func (ac *applyContext) releaseKeys(topic *topic) {
	topic.keys.topics--
	if topic.keys.topics > 0 {
		return
	}
	for _, p := range topic.keys.producers {
		// Iterate over a copy, because deletePage modifies p.pages.
		for _, page := range slices.Clone(p.pages) {
			ac.deletePage(page)
		}
	}
}
