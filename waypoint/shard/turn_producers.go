package shard

import "slices"

// remember notes the topic's last message by what its producer calls it. A window that is not zero begins a page.
func (t *turn) remember(topic *topic, k *Key, window Window) {
	m, seq := t.m, topic.head.Seq
	var g *page
	if p := topic.producers[k.Producer]; p != nil && window == (Window{}) {
		g = p.pages[len(p.pages)-1]
	} else {
		g = m.addPage(topic, seq, k.Producer, window)
		record := PageRecord{Topic: topic.id, Producer: k.Producer, Window: window}
		t.value = record.Append(t.value[:0])
		t.set(t.value, KeyPage, g.number)
	}
	m.addKnown(g, k.ID, seq, m.time)
	record := SeenRecord{Time: m.time, ID: k.ID}
	t.value = record.Append(t.value[:0])
	t.set(t.value, KeySeen, g.number, seq)
}

// knows says whether the topic has kept a message, for a subscription that is still there. Who says so of one that is in the same command can't know what becomes of that.
func (t *topic) knows(k *Key) bool {
	if t == nil || k == nil || t.producers[k.Producer] == nil {
		return false
	}
	return slices.ContainsFunc(t.producers[k.Producer].pages, func(g *page) bool {
		return g.knows(k.ID, t.since)
	})
}

// forget deletes a page, if there is one.
func (t *turn) forget(g *page) {
	if g == nil {
		return
	}
	t.m.removePage(g)
	t.delete(KeyPage, g.number)
	t.deleteAll(KeySeen, g.number)
}

// forgetProducers deletes all that is remembered of a topic's producers.
func (t *turn) forgetProducers(topic *topic) {
	for _, p := range topic.producers {
		for _, g := range slices.Clone(p.pages) {
			t.forget(g)
		}
	}
}
