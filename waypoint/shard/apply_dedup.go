package shard

import (
	"slices"

	"github.com/posthouse/posthouse/waypoint/internal/pb"
)

// recordDedupKey notes the topic's last message by what its producer calls it. A window that is not zero begins a page.
func (t *applyContext) recordDedupKey(topic *topic, k *DedupKey, window DedupWindow) {
	m, seq := t.m, topic.head.Seq
	var g *dedupPage
	if p := topic.producers[k.Producer]; p != nil && window == (DedupWindow{}) {
		g = p.pages[len(p.pages)-1]
	} else {
		g = m.addPage(topic, seq, k.Producer, window)
		t.setProto(&pb.ShardDedupPageRecord{MinVersion: pb.BaseVersion, Topic: topic.id, Producer: k.Producer[:],
			WindowMillis: window.Millis, WindowMessages: window.Messages}, keyDedupPage, g.number)
	}
	m.addKnown(g, k.ID, seq, m.time)
	record := dedupEntryRecord{time: m.time, id: k.ID}
	t.value = record.append(t.value[:0])
	t.set(t.value, keyDedupEntry, g.number, seq)
}

// isDuplicate says whether the topic has kept a message, for a subscription that is still there. Who says so of one that is in the same command can't know what becomes of that.
func (t *topic) isDuplicate(k *DedupKey) bool {
	if t == nil || k == nil || t.producers[k.Producer] == nil {
		return false
	}
	return slices.ContainsFunc(t.producers[k.Producer].pages, func(g *dedupPage) bool {
		return g.contains(k.ID, t.firstStart)
	})
}

// deletePage deletes a page, if there is one.
func (t *applyContext) deletePage(g *dedupPage) {
	if g == nil {
		return
	}
	t.m.removePage(g)
	t.delete(keyDedupPage, g.number)
	t.deleteAll(keyDedupEntry, g.number)
}

// deleteProducers deletes all that is remembered of a topic's producers.
func (t *applyContext) deleteProducers(topic *topic) {
	for _, p := range topic.producers {
		for _, g := range slices.Clone(p.pages) {
			t.deletePage(g)
		}
	}
}
