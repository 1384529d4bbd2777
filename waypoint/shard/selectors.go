package shard

import (
	"cmp"
	"slices"
	"strings"
)

// Selectors. What one selects of an address is a topic of its own, with all that a topic has: its totals are those of what is selected, so limits, gaps and what may
// be deleted need to know nothing of selectors, and a message that nobody else wants pins nothing but itself. The leader evaluates each selector once a message, and
// names the topics in the command: Apply reads no message.
//
// A message that several topics have lies in each of them, since it may go from one long before it goes from another. Of one that is not small, most lies apart and once,
// as the rest of a large message does: in parts that belong to all of them, and go with the last.

// compare orders views by address, and then by selector.
func (v View) compare(w View) int {
	return cmp.Or(strings.Compare(v.Address, w.Address), strings.Compare(v.Selector, w.Selector))
}

// SelectorTopics lists the topics with a selector on an address, by id.
func (m *Machine) SelectorTopics(address string) []Topic {
	m.mu.RLock()
	defer m.mu.RUnlock()
	list := m.selectorTopics[address]
	if len(list) == 0 {
		return nil
	}
	out := make([]Topic, len(list))
	for i, t := range list {
		out[i] = t.describe()
	}
	return out
}

// addTopic makes a topic known by what it has and by its id.
func (m *Machine) addTopic(t *topic) {
	m.topics[t.view] = t
	m.topicsByID[t.id] = t
	if t.view.Selector != "" {
		m.selectorTopics[t.view.Address] = append(m.selectorTopics[t.view.Address], t) // ids only rise
	}
}

func (m *Machine) removeTopic(t *topic) {
	delete(m.topics, t.view)
	delete(m.topicsByID, t.id)
	if t.view.Selector == "" {
		return
	}
	list := slices.DeleteFunc(m.selectorTopics[t.view.Address], func(o *topic) bool { return o == t })
	if m.selectorTopics[t.view.Address] = list; len(list) == 0 {
		delete(m.selectorTopics, t.view.Address)
	}
}

// isDuplicate says whether a message was kept before, for a subscription on the address that is still there.
func (m *Machine) isDuplicate(address string, k *DedupKey) bool {
	return m.topics[Unfiltered(address)].isDuplicate(k) || slices.ContainsFunc(m.selectorTopics[address], func(t *topic) bool { return t.isDuplicate(k) })
}

// target is a topic that keeps a publish, and what that is known by there.
type target struct {
	topic *topic
	page  DedupWindow
}

// findTargets lists who keeps a publish: the address's own topic, if there is one, and those that the command names. The first is nil if it does not.
func (ac *applyContext) findTargets(p *StreamPublish) (n int) {
	ac.targets = append(ac.targets[:0], target{})
	if own := ac.m.topics[Unfiltered(p.Address)]; own != nil && p.Decision == DecisionStore {
		ac.targets[0].topic = own
		n++
	}
	if ac.targets[0].topic != nil && p.Key != nil {
		ac.targets[0].page = p.Key.Page
	}
	for _, x := range p.SelectorTopics {
		k := target{topic: ac.m.topicsByID[x.Topic], page: x.Page}
		if k.topic != nil && (k.topic.view.Address != p.Address || k.topic.view.Selector == "") {
			k.topic = nil
		}
		if ac.targets = append(ac.targets, k); k.topic != nil {
			n++
		}
	}
	return n
}

// store has a publish kept by all who have it; false if there is nobody (any more). parts are what follows its payload.
func (ac *applyContext) store(p *StreamPublish, parts partsRef) (out PublishResult, stored bool) {
	n := ac.findTargets(p)
	if n == 0 {
		return out, false
	}
	payload := p.Payload
	if n > 1 && p.SharedTailSize > 0 && p.SharedTailSize < uint64(len(payload)) && parts.id == 0 {
		payload = payload[:uint64(len(payload))-p.SharedTailSize]
		parts = ac.writeSharedTail(p.Payload[len(payload):])
	}
	if parts.id != 0 && n > 1 {
		ac.m.partRefs[parts.id] = n
	}
	if len(p.SelectorTopics) > 0 {
		out.SelectorTopics = make([]Location, len(p.SelectorTopics))
	}
	for i, k := range ac.targets {
		if k.topic == nil {
			continue
		}
		ac.storeIn(k, p, payload, parts)
		if i == 0 {
			out.Location = Location{k.topic.id, k.topic.head}
		} else {
			out.SelectorTopics[i-1] = Location{k.topic.id, k.topic.head}
		}
	}
	return out, true
}

// writeSharedTail writes the end of a payload that lies once for several. Its id is the seq of the first of them, which is nobody else's.
func (ac *applyContext) writeSharedTail(end []byte) partsRef {
	parts := partsRef{id: ac.m.last.seq + 1, size: uint64(len(end))}
	ac.value = (&partRecord{end}).append(ac.value[:0])
	ac.set(ac.value, keyPart, parts.id, 0)
	return parts
}

// releaseParts deletes the parts of a message that is deleted, unless another one has them, too.
func (ac *applyContext) releaseParts(id uint64) {
	switch n := ac.m.partRefs[id]; n {
	case 0:
		ac.deleteParts(id)
	case 2:
		delete(ac.m.partRefs, id)
	default:
		ac.m.partRefs[id] = n - 1
	}
}
