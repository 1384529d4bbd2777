package leader

import (
	"errors"
	"slices"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/amqp/selector"
	"github.com/posthouse/posthouse/storage"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/shard"
)

// Each selector of an address is evaluated once a message, when it is decided what becomes of that; how many subscriptions have it makes no difference.

// itself is the topic, alone; nothing if nobody subscribes to it.
func (at *topicTurn) itself() []*topicTurn {
	if at.id == 0 {
		return nil
	}
	at.self[0] = at
	return at.self[:]
}

// takersOf finds the topics that have a publish: the address's own, and those whose selectors select it, in the order of their ids.
func (r *reign) takersOf(t *turn, x *take) {
	x.into = x.topic.itself()
	if len(x.topic.selecting) > 0 {
		x.into = append(slices.Clone(x.into), r.selecting(x)...)
	}
	size := shard.Size(len(x.item.Payload) + int(x.item.TailSize))
	for _, at := range x.into {
		at.most = at.most.Add(size)
	}
	if n := len(x.into); n > 1 {
		own := len(x.item.Payload)
		if x.item.Upload == 0 {
			own -= int(apart(x.item.Payload))
		}
		t.copied += (n - 1) * own
	}
}

func (r *reign) selecting(x *take) (into []*topicTurn) {
	var head amqp.Sections
	_, err := head.ScanHead(x.item.Payload)
	for _, s := range x.topic.selecting {
		// What can't be read, which no router hands on, is rather kept than lost. What is for one subscription alone may be for any of them.
		if by := r.selectorOf(s.id); err != nil || by == nil || x.item.TargetSub != 0 || by.Match(&head) {
			into = append(into, s)
		} else {
			r.topics[s.id].passedBy++
		}
	}
	return into
}

// also is what the command says of the topics with a selector.
func (x *take) also() (list []shard.SelectorTopic) {
	for _, at := range x.into {
		if at != x.topic {
			list = append(list, shard.SelectorTopic{Topic: at.id})
		}
	}
	return list
}

// find is the topic of that id on the address. It is there: a subscription was found on it.
func (at *topicTurn) find(id uint64) *topicTurn {
	for _, s := range at.selecting {
		if s.id == id {
			return s
		}
	}
	return at
}

// selectorOf is a topic's selector, read once; nil if that can't be: meta has read it before, so it is one of a newer program.
func (r *reign) selectorOf(topic uint64) *selector.Selector {
	p := r.topic(topic)
	if p.selector == nil && !p.unreadable {
		var err error
		if p.selector, err = selector.Parse(p.view.Selector); err != nil {
			p.selector, p.unreadable = nil, true
			r.l.log.Error("a selector can't be read: its subscriptions get all that comes to the address", "address", p.view.Address, "selector", p.view.Selector, "error", err)
		}
	}
	return p.selector
}

// selections says whose selected messages an address refuses now.
func (r *reign) selections(address string) *pb.SelectorStatus {
	m := &pb.SelectorStatus{Address: address}
	for _, p := range r.refusing {
		if p.view.Address == address && p.view.Selector != "" && len(p.refusing) > 0 {
			m.Refusing = append(m.Refusing, &pb.SelectorRefusal{Selector: p.view.Selector, Refusal: p.refusal()})
		}
	}
	return m
}

// ownBytes is what each topic keeps for itself of a message that several have. Of one that has as much again, the rest lies once for all. It is a part of the format: see rejoin.
const ownBytes = 16 << 10

// apart is how much of a payload's end lies once, if several topics keep it.
func apart(payload []byte) uint64 {
	if len(payload) < 2*ownBytes {
		return 0
	}
	return uint64(len(payload) - ownBytes)
}

// rejoin puts a message together again that was published in one piece: so it goes out, and to the dead letters. It is known by its length: of what was uploaded, the beginning is never
// so short.
func rejoin(m *shard.Machine, topic uint64, x *shard.Message) error {
	if x.TailSize == 0 || len(x.Payload) != ownBytes {
		return nil
	}
	end, all, err := m.ReadTail(topic, x.Seq, 0)
	switch {
	case errors.Is(err, storage.ErrNotFound): // it was deleted meanwhile, and nobody needs it
		return nil
	case err == nil && all:
		x.Payload, x.TailSize = slices.Concat(x.Payload, end), 0
	}
	return err
}
