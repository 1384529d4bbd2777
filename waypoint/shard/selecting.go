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

// Selecting lists the topics with a selector on an address, by id.
func (m *Machine) Selecting(address string) []Topic {
	m.mu.RLock()
	defer m.mu.RUnlock()
	list := m.selecting[address]
	if len(list) == 0 {
		return nil
	}
	out := make([]Topic, len(list))
	for i, t := range list {
		out[i] = t.describe()
	}
	return out
}

// enter makes a topic known by what it has and by its id.
func (m *Machine) enter(t *topic) {
	m.topics[t.view] = t
	m.topicIDs[t.id] = t
	if t.view.Selector != "" {
		m.selecting[t.view.Address] = append(m.selecting[t.view.Address], t) // ids only rise
	}
}

func (m *Machine) leave(t *topic) {
	delete(m.topics, t.view)
	delete(m.topicIDs, t.id)
	if t.view.Selector == "" {
		return
	}
	list := slices.DeleteFunc(m.selecting[t.view.Address], func(o *topic) bool { return o == t })
	if m.selecting[t.view.Address] = list; len(list) == 0 {
		delete(m.selecting, t.view.Address)
	}
}

// knows says whether a message was kept before, for a subscription on the address that is still there.
func (m *Machine) knows(address string, k *Key) bool {
	return m.topics[All(address)].knows(k) || slices.ContainsFunc(m.selecting[address], func(t *topic) bool { return t.knows(k) })
}

// keeper is a topic that keeps a publish, and what that is known by there.
type keeper struct {
	topic *topic
	page  Window
}

// keepersOf lists who keeps a publish: the address's own topic, if there is one, and those that the command names. The first is nil if it does not.
func (t *turn) keepersOf(p *Publish) (n int) {
	t.keepers = append(t.keepers[:0], keeper{})
	if own := t.m.topics[All(p.Address)]; own != nil && p.Verdict == Keep {
		t.keepers[0].topic = own
		n++
	}
	if t.keepers[0].topic != nil && p.Key != nil {
		t.keepers[0].page = p.Key.Page
	}
	for _, x := range p.Also {
		k := keeper{topic: t.m.topicIDs[x.Topic], page: x.Page}
		if k.topic != nil && (k.topic.view.Address != p.Address || k.topic.view.Selector == "") {
			k.topic = nil
		}
		if t.keepers = append(t.keepers, k); k.topic != nil {
			n++
		}
	}
	return n
}

// keep has a publish kept by all who have it; false if there is nobody (any more). parts are what follows its payload.
func (t *turn) keep(p *Publish, parts PartsRecord) (out PublishResult, kept bool) {
	n := t.keepersOf(p)
	if n == 0 {
		return out, false
	}
	payload := p.Payload
	if n > 1 && p.Apart > 0 && p.Apart < uint64(len(payload)) && parts.ID == 0 {
		payload = payload[:uint64(len(payload))-p.Apart]
		parts = t.setApart(p.Payload[len(payload):])
	}
	if parts.ID != 0 && n > 1 {
		t.m.sharers[parts.ID] = n
	}
	if len(p.Also) > 0 {
		out.Also = make([]Place, len(p.Also))
	}
	for i, k := range t.keepers {
		if k.topic == nil {
			continue
		}
		t.keepIn(k, p, payload, parts)
		if i == 0 {
			out.Place = Place{k.topic.id, k.topic.head}
		} else {
			out.Also[i-1] = Place{k.topic.id, k.topic.head}
		}
	}
	return out, true
}

// setApart writes the end of a payload that lies once for several. Its id is the seq of the first of them, which is nobody else's.
func (t *turn) setApart(end []byte) PartsRecord {
	parts := PartsRecord{ID: t.m.header.LastSeq + 1, Bytes: uint64(len(end))}
	t.value = AppendPart(t.value[:0], end)
	t.set(t.value, KeyPart, parts.ID, 0)
	return parts
}

// releaseParts deletes the parts of a message that is deleted, unless another one has them, too.
func (t *turn) releaseParts(id uint64) {
	switch n := t.m.sharers[id]; n {
	case 0:
		t.deleteParts(id)
	case 2:
		delete(t.m.sharers, id)
	default:
		t.m.sharers[id] = n - 1
	}
}
