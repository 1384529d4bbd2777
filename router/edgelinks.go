package router

import (
	"encoding/binary"
	"maps"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/store"
)

// The links of an edge stand for those of its clients, and say for whose. One that subscribes is one client's. One that publishes is that of all who publish to an
// address there; its messages are numbered, so that an edge that has lost its connection can send again, to any node, what it has heard nothing of: what is
// kept is kept once, and direct subscribers are not given a copy again.

// An edge's links are known by their names, which it makes up itself: of those that stand for its clients' they begin with one of these, and go on with an address or a number.
const (
	linkPublish   = "publish "
	linkLarge     = "large "
	linkSubscribe = "subscribe "
)

// Link properties of an edge's.
const (
	propEdgeOwner     amqp.Symbol = "posthouse:edge-owner" // whose durable subscription it is, as a client's login, container-id and link name would say
	propEdgeContainer amqp.Symbol = "posthouse:edge-container"
	propEdgeLink      amqp.Symbol = "posthouse:edge-link"
	propEdgeProducer  amqp.Symbol = "posthouse:edge-producer" // whose numbers the delivery-tags are: 16 bytes
	propEdgeAgain     amqp.Symbol = "posthouse:edge-again"    // the last of them that may have been sent before
	propEdgeLarge     amqp.Symbol = "posthouse:edge-large"    // it is for one large message
)

// annotationKey is a delivery annotation of a message that its producer has named: Key, as appendKey writes it.
const annotationKey amqp.Symbol = "x-opt-posthouse-key"

// edgeEnding is the condition of a detach that says how the client's link has ended; Info has Event.
const edgeEnding amqp.Symbol = "posthouse:ending"

// edgeWindow is for how long what an edge has numbered is known: it asks again within seconds, for as many as its links may have unanswered.
var edgeWindow = store.KeyWindow{Millis: 120_000, Messages: 20_000}

func appendKey(b []byte, k *store.Key) []byte {
	b = append(append(b, k.Producer[:]...), k.ID[:]...)
	return binary.BigEndian.AppendUint64(binary.BigEndian.AppendUint64(b, k.Window.Millis), k.Window.Messages)
}

func parseKey(b []byte) (*store.Key, bool) {
	if len(b) != 48 {
		return nil, false
	}
	return &store.Key{Producer: [16]byte(b), ID: [16]byte(b[16:]), Window: store.KeyWindow{Millis: binary.BigEndian.Uint64(b[32:]), Messages: binary.BigEndian.Uint64(b[40:])}}, true
}

// edgePublisher is what a link of an edge's has that publishes.
type edgePublisher struct {
	below    *below
	producer [16]byte
	again    uint64
	large    bool
	told     store.AdmissionKind // what the edge was told of its address; Withhold: nothing yet. Guarded by publisher.mu
}

// numbers reads what an edge's link says of its messages. nil makes none: it is a client's.
func (h *below) numbers(l *endpoint.Receiver) *edgePublisher {
	if h == nil {
		return nil
	}
	e, properties := &edgePublisher{below: h, told: store.Wait}, l.Remote().Properties
	if t := l.Remote().Target; t != nil && t.Address != "" {
		h.publishes(t.Address)
	}
	producer, _ := properties[propEdgeProducer].([]byte)
	copy(e.producer[:], producer)
	e.again, _ = properties[propEdgeAgain].(uint64)
	e.large, _ = properties[propEdgeLarge].(bool)
	return e
}

// appendEdgeTag appends the delivery tag of an edge's publish: its number and the address type that it expects.
func appendEdgeTag(b []byte, number uint64, expects store.AddressType) []byte {
	return append(binary.AppendUvarint(b, number), byte(expects))
}

// read reads what the edge says of a message, which has been scanned.
func (e *edgePublisher) read(d *delivery, s *amqp.Sections, tag []byte) error {
	d.skip = &e.below.out.outlet // its clients there have got their copies from the edge
	number, n := binary.Uvarint(tag)
	if n > 0 && n < len(tag) {
		d.expects = store.AddressType(tag[n])
	}
	d.pacing.taken.Store(n > 0 && n+1 < len(tag) && tag[n+1] == tagTaken)
	d.again = number <= e.again
	named, err := s.DeliveryAnnotation(annotationKey)
	if err != nil {
		return err
	}
	if named != nil {
		b, _ := named.Binary()
		var ok bool
		if d.key, ok = parseKey(b); !ok {
			return amqp.Errorf(amqp.ErrCondInvalidField, "%s has %d bytes", annotationKey, len(b))
		}
	} else {
		d.key = &store.Key{Producer: e.producer, Window: edgeWindow}
		binary.BigEndian.PutUint64(d.key.ID[8:], number)
		if e.large {
			d.key.ID[0] = 1 // it is in no order with others, and never comes again
		}
	}
	unwrap := unwrap
	if e.large {
		unwrap = unwrapStream
	}
	format, content, wrapped, err := unwrap(s)
	if wrapped {
		d.format, d.head, d.bare, d.behind = format, nil, content, content
	}
	return err
}

// answer is what the edge is told of a message. It may know of others who have taken it, so it hears that nobody has here (no state), and that a refusal is not everybody's.
func (e *edgePublisher) answer(d *delivery, v verdict, state amqp.DeliveryState) amqp.DeliveryState {
	d.mu.Lock()
	everybody, onEnqueue := d.decided, d.onEnqueue
	d.mu.Unlock()
	switch {
	case v == nothing && d.again:
		return amqp.Modified{DeliveryFailed: true} // subscriberOf is to say what it met the first time?
	case v == nothing:
		return nil
	case v == accepted && onEnqueue && !d.pacing.taken.Load():
		return stateBuffered
	case v == rejected && !everybody:
		said := amqp.Error{}
		if r, ok := state.(amqp.Rejected); ok && r.Error != nil {
			said = *r.Error
		}
		said.Info = maps.Clone(said.Info)
		if said.Info == nil {
			said.Info = map[amqp.Symbol]any{}
		}
		said.Info[bySubscriber] = true
		return amqp.Rejected{Error: &said}
	}
	return state
}

// bySubscriber is in the info of a rejection that is a subscriber's word and not the store's.
const bySubscriber amqp.Symbol = "posthouse:by-subscriber"

// subscriber reads whose subscription a link is. nil does nothing: it is a client's own.
func (h *below) subscriber(r *store.SubscribeRequest) {
	if h == nil {
		return
	}
	r.Owner, _ = r.Properties[propEdgeOwner].(string)
	r.ContainerID, _ = r.Properties[propEdgeContainer].(string)
	r.LinkName, _ = r.Properties[propEdgeLink].(string)
	r.Properties = maps.Clone(r.Properties)
	for _, p := range []amqp.Symbol{propEdgeOwner, propEdgeContainer, propEdgeLink} {
		delete(r.Properties, p)
	}
	delete(h.left, subscriberOf(r))
}

// who names a client's subscription in the whole network: by the name that it has, or else by its container's and link's.
func subscriberOf(r *store.SubscribeRequest) key {
	if name := propertyText(r.Properties[PropSubscription]); name != "" {
		return keyOf(r.Owner, name)
	}
	return keyOf(r.Owner, r.ContainerID, r.LinkName)
}

func propertyText(v any) string {
	switch v := v.(type) {
	case string:
		return v
	case amqp.Symbol:
		return string(v)
	}
	return ""
}

// endingOf is how a link has ended.
func endingOf(how endpoint.Detached) store.DetachInfo {
	ending := store.DetachInfo{Closed: how.Closed, Abnormal: how.Err != nil, Event: store.LinkDetach}
	if how.Err != nil && how.Err.Condition == edgeEnding {
		event, _ := how.Err.Info["event"].(uint32)
		ending.Event = store.EndEvent(event)
	}
	return ending
}

// heed notes what the store says of an address that the edge publishes to, and tells the edge if that is new. nil does nothing: it is a client. publisher.mu is held.
func (e *edgePublisher) heed(address string, a store.Admission) {
	if e == nil {
		return
	}
	if a.Kind == e.told && a.Kind != store.Reject || a.Kind == store.Wait {
		return
	}
	e.told = a.Kind
	e.below.say(address, a)
}

func (h *below) say(address string, a store.Admission) {
	w := word{Captured: a.Kind == store.Durable}
	if a.Kind == store.Reject {
		w = word{Captured: true, Refusal: amqp.AppendState(nil, amqp.Rejected{Error: a.Err})}
	}
	h.mu.Lock()
	defer h.mu.Unlock()
	t := h.told[address]
	if t == nil || !t.waits && t.Captured == w.Captured && string(t.Refusal) == string(w.Refusal) {
		return
	}
	t.word, t.waits, h.words[address] = w, false, w
	h.flushLocked(nil)
}

// toldOf is what an edge was told last of an address, and how many of its links publish there.
type toldOf struct {
	word
	waits bool // it has attached one and heard nothing since: it may have publishers wait for that
	links int
}

// publishes notes a link that publishes to an address.
func (h *below) publishes(address string) {
	h.mu.Lock()
	defer h.mu.Unlock()
	if h.told[address] == nil {
		h.told[address] = &toldOf{}
	}
	t := h.told[address]
	t.links++
	t.waits = temporaryNode(address) == ""
}

// forget undoes publishes. With the last link the edge has forgotten, too, what it was told.
func (h *below) forget(address string) {
	h.mu.Lock()
	defer h.mu.Unlock()
	t := h.told[address]
	if t == nil {
		return
	}
	if t.links--; t.links == 0 {
		delete(h.told, address)
		delete(h.words, address)
	}
}

// look tells edges whether this node is cut off from the cluster; and what is not refused any more, or was not known when they asked: they send nothing there, by which that would be seen.
func (e *edges) look(st store.Store) {
	cut := st.PartitionedFor() > 0
	for _, h := range e.list() {
		var due []string
		h.mu.Lock()
		if h.cut != cut {
			h.cut, h.policies = cut, h.policies || !cut // an edge does not trust the policies of a partitioned router
			h.flushLocked(nil)
		}
		for address, t := range h.told {
			if t.Refusal != nil || t.waits {
				due = append(due, address)
			}
		}
		h.mu.Unlock()
		for _, address := range due {
			if a := st.Admit(address); a.Kind != store.Wait {
				h.say(address, a)
			}
		}
	}
}
