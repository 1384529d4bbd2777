package shard

import (
	"slices"

	"github.com/posthouse/posthouse/waypoint/internal/pb"
)

// recordDedupKey notes the topic's last message by what its producer calls it. A window that is not zero begins a page.
func (ac *applyContext) recordDedupKey(topic *topic, k *DedupKey, window DedupWindow) {
	m, seq := ac.m, topic.head.Seq
	var page *dedupPage
	if p := topic.producers[k.Producer]; p != nil && window == (DedupWindow{}) {
		page = p.pages[len(p.pages)-1]
	} else {
		page = m.Dedup.addPage(topic, seq, k.Producer, window)
		ac.setProto(&pb.ShardDedupPageRecord{MinVersion: pb.BaseVersion, Topic: topic.id, Producer: k.Producer[:],
			WindowMillis: window.Millis, WindowMessages: window.Messages}, keyDedupPage, page.number)
	}
	m.Dedup.addID(page, k.ID, seq, m.time)
	record := dedupEntryRecord{time: m.time, id: k.ID}
	ac.value = record.append(ac.value[:0])
	ac.set(ac.value, keyDedupEntry, page.number, seq)
}

// isDuplicate says whether the topic has kept a message, for a subscription that is still there. Who says so of one that is in the same command can't know what becomes of that.
func (t *topic) isDuplicate(k *DedupKey) bool {
	if t == nil || k == nil || t.producers[k.Producer] == nil {
		return false
	}
	return slices.ContainsFunc(t.producers[k.Producer].pages, func(page *dedupPage) bool {
		return page.contains(k.ID, t.firstStart)
	})
}

// deletePage deletes a page, if there is one.
func (ac *applyContext) deletePage(page *dedupPage) {
	if page == nil {
		return
	}
	ac.m.Dedup.removePage(page)
	ac.delete(keyDedupPage, page.number)
	ac.deleteAll(keyDedupEntry, page.number)
}

// deleteProducers deletes all that is remembered of a topic's producers.
func (ac *applyContext) deleteProducers(topic *topic) {
	for _, p := range topic.producers {
		for _, page := range slices.Clone(p.pages) {
			ac.deletePage(page)
		}
	}
}
