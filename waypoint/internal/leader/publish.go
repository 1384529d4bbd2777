package leader

import (
	"slices"

	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/model"
	"github.com/posthouse/posthouse/waypoint/rpc"
	"github.com/posthouse/posthouse/waypoint/shard"
)

// senderBytes is what one session's publishes may take of a command before it is another's turn.
const senderBytes = 64 << 10

// take is one publish in the command.
type take struct {
	s     *session
	item  rpc.PublishItem
	topic *topicTurn   // the address's own
	into  []*topicTurn // that keep it
	whole bool         // if it is a large one, all of it is kept
}

// topicTurn is what a turn does to one topic.
type topicTurn struct {
	view  shard.View
	id    uint64         // 0: nobody subscribes to that
	topic *topic         // nil until something is kept
	most  shard.Totals   // what its publishes would add if all were kept
	head  shard.Position // before the command
	added shard.Totals   // what is kept adds
	kept  []message      // ... and where it lies

	only []keptFor // of these, what is for one subscription alone

	selecting []*topicTurn  // of an address's own topic: those with a selector
	self      [1]*topicTurn // see itself

	rejectors []*rejector    // may come to their limit in this turn
	droppers  []shard.Cursor // may overflow in this turn
	names     names          // of what is kept

	looked, queued bool           // see queued
	holders        []shard.Cursor // ... and keep what they have
}

// takePublishes adds publishes to the command, from all routers in turns, until it is full. A command that changes who
// subscribes, or how much they take, has none: what is decided here would be decided on what was before. And none comes before what is doomed.
func (r *reign) takePublishes(t *turn) {
	if len(t.cmd.CreateCursor)+len(t.cmd.DeleteCursor)+len(t.cmd.SetLimits)+len(r.doomed) > 0 {
		return
	}
	topics := map[string]*topicTurn{}
	for r.senders.len() > 0 && !r.full(t) {
		s := r.senders.pop()
		if r.takeFrom(t, s, topics); len(s.inbox) > 0 && !s.over {
			r.senders.push(s)
		} else {
			s.inbox, s.sending = nil, false
		}
	}
	if len(t.takes) > 0 {
		r.decide(t)
	}
}

// copiedBytes bounds what a command's publishes take on disk beyond the command itself, where selectors have many topics keep them: it is written at once, on every replica.
const copiedBytes = 16 << 20

// full says whether the command takes no more publishes.
func (r *reign) full(t *turn) bool { return t.bytes >= r.l.cfg.CommandBytes || t.copied >= copiedBytes }

// takeFrom takes publishes of one session, in the order of their numbers.
func (r *reign) takeFrom(t *turn, s *session, topics map[string]*topicTurn) {
	repeated, bytes, n := uint64(0), 0, 0
	for n < len(s.inbox) && !s.over && bytes < senderBytes && !r.full(t) {
		item := &s.inbox[n]
		n++
		size := publishBytes(item)
		s.waiting.Add(-size)
		switch {
		case item.StreamSeq < s.next:
			if repeated == 0 {
				repeated = item.StreamSeq
			}
			continue
		case item.StreamSeq > s.next:
			r.reset(s, "a number of the lane is missing")
			return
		}
		s.next++
		bytes += int(size)
		t.bytes += int(size)
		at := topics[item.Address]
		if at == nil {
			at = r.topicsOn(item.Address)
			topics[item.Address] = at
			t.topics = append(append(t.topics, at), at.selecting...)
		}
		x := take{s: s, item: *item, topic: at, whole: r.whole(t, s, item)}
		if !x.whole {
			x.item.TailSize = 0 // it may be anything
		}
		if !item.Canceled {
			r.takersOf(t, &x)
		}
		t.takes = append(t.takes, x)
	}
	s.inbox = s.inbox[n:]
	if repeated != 0 && repeated < s.next {
		r.answerRepeated(s, repeated)
	}
}

// decide says of each publish whether it is kept, and what the limits give up for it.
func (r *reign) decide(t *turn) {
	f := r.m.NewProjection()
	r.lookAtPressure()
	pressed := r.pressureRefusal()
	for _, at := range t.topics {
		r.lookAt(t, at)
	}
	for i := range t.takes {
		t.cmd.Publish = append(t.cmd.Publish, r.judge(t, &t.takes[i], f, pressed))
	}
	for _, at := range t.topics {
		if len(at.kept) > 0 {
			r.cut(t, at)
			r.leaveToOne(t, at)
			r.makeRoom(t, at)
			at.topic = r.topic(at.id)
			r.markTail(t, at.topic, at.kept[len(at.kept)-1].seq)
		}
	}
}

// judge decides on one publish.
func (r *reign) judge(t *turn, x *take, f *shard.Projection, pressed *pb.Refusal) shard.StreamPublish {
	p := shard.StreamPublish{Stream: x.s.lane, Number: x.item.StreamSeq, Address: x.item.Address, Payload: x.item.Payload, Upload: x.item.Upload, TailSize: x.item.TailSize}
	if x.item.Canceled {
		p.Decision, p.Payload = shard.DecisionVoid, nil
		return p
	}
	only, refusal := r.isFor(t, x, p.Size())
	if only != 0 {
		id, _ := r.m.TopicOf(only)
		x.into = []*topicTurn{x.topic.find(id)} // whatever that selects by now
	}
	p.SelectorTopics = x.also()
	known := x.item.Key != nil && r.name(t, x, &p)
	switch {
	case x.item.ToQueue && !r.queued(t, x.topic):
		refusal = &pb.Refusal{Condition: condInternal, Reason: uint32(model.ReasonRemoved), RetryAfterMs: r.retryAfter()}
	case refusal != nil && len(x.into) == 0:
	case len(x.into) == 0:
		p.Decision = shard.DecisionNoSubscribers
	case known:
		p.Decision = shard.DecisionDuplicate // also where it would be refused: it is kept
	case p.Key != nil && r.passed(x.into, p.Key):
		refusal = &pb.Refusal{Condition: condLimit, Reason: uint32(model.ReasonOutOfOrder)}
	case refusal != nil:
	case !x.whole:
		r.l.log.Error("a publish says to have uploaded what is not kept", "router", x.s.router, "address", p.Address, "upload", p.Upload)
		refusal = &pb.Refusal{Condition: condLimit, Reason: uint32(model.ReasonCanceled)}
	case p.Upload != 0:
		// It was admitted with its first part, but for those whose selectors had not seen its beginning then.
		refusal = r.refusedBy(x.into[len(x.into)-len(p.SelectorTopics):], only, p.Size())
	case pressed != nil:
		refusal = pressed
	default:
		refusal = r.refusedBy(x.into, only, p.Size())
	}
	if refusal != nil {
		p.Decision, p.Refusal = shard.DecisionRefuse, refusal
	}
	if p.Decision != shard.DecisionStore {
		p.Payload, p.SelectorTopics, x.into = nil, nil, nil
		if !known {
			p.Key = nil
		}
		return p
	}
	r.foresee(x, &p, only, f)
	return p
}

// foresee notes where a message will lie that is kept, and what it adds.
func (r *reign) foresee(x *take, p *shard.StreamPublish, only uint64, f *shard.Projection) {
	if x.into[0] != x.topic {
		p.Decision = shard.DecisionStoreSelected
	}
	if len(x.into) > 1 {
		p.SharedTailSize = apart(p.Payload)
	}
	p.Expiry = lifeOf(p.Payload)
	size := p.Size()
	for _, at := range x.into {
		if p.Key != nil {
			at.names.add(p.Key)
		}
		pos, _ := f.Append(at.view, len(p.Payload)+int(p.TailSize))
		at.added = at.added.Add(size)
		if at.kept == nil {
			at.kept = make([]message, 0, at.most.Messages)
		}
		at.kept = append(at.kept, message{seq: pos.Seq, time: never64, before: pos.Totals.Sub(size), at: pos.Totals})
		if only != 0 {
			at.only = append(at.only, keptFor{only, shard.Range{From: pos.Seq, Through: pos.Seq, Before: pos.Totals.Sub(size), After: pos.Totals}})
		}
		for _, j := range at.rejectors {
			if only == 0 || only == j.cur.Sub {
				j.take(size)
			}
		}
	}
}

// queued says whether a topic's messages are kept for whoever comes: by a cursor that links share, and that the command does not end.
func (r *reign) queued(t *turn, at *topicTurn) bool {
	if !at.looked {
		sub, is := r.m.SharedOn(at.view.Address)
		at.looked, at.queued = true, is && !slices.Contains(t.cmd.DeleteCursor, sub)
	}
	return at.queued
}

// never64 is a time that no age reaches.
const never64 = int64(1<<63 - 1)

// topicsOn finds the topics on an address.
func (r *reign) topicsOn(address string) *topicTurn {
	at := &topicTurn{view: shard.Unfiltered(address)}
	if st, is := r.m.FindTopic(at.view); is {
		at.id, at.head = st.ID, st.Head
	}
	for _, st := range r.m.SelectorTopics(address) {
		at.selecting = append(at.selecting, &topicTurn{view: st.View, id: st.ID, head: st.Head})
	}
	return at
}

// lookAt learns of a topic what decisions on its publishes need. Nothing here looks at subscriptions that are far from
// their limits.
func (r *reign) lookAt(t *turn, at *topicTurn) {
	if at.most == (shard.Totals{}) {
		return
	}
	// One more than there is, so that who will be exactly at the limit is seen, too.
	most := at.head.Totals.Add(at.most).Add(shard.Size(0))
	subs := t.resuming(at.id, r.m.Overflowing(at.id, most))
	at.droppers = make([]shard.Cursor, 0, len(subs)) // there may be thousands, and mostly they are all of this kind
	for _, sub := range subs {
		cur, ok := r.m.Cursor(sub)
		switch {
		case !ok:
		case holdsOldest(cur.Limits):
			at.holders = append(at.holders, cur)
		case cur.Limits.Overflow == model.OverflowReject:
			at.rejectors = append(at.rejectors, r.newRejector(cur, t.plans[sub]))
		default:
			at.droppers = append(at.droppers, cur)
		}
	}
}

// publishesApplied answers lanes, and hands what was kept to the topics.
func (r *reign) publishesApplied(t *turn, res *shard.Result) {
	if len(t.takes) == 0 {
		return
	}
	var a arena
	answers := map[*session]*rpc.PublishAck{}
	var last *session
	var answer *rpc.PublishAck
	for i := range t.takes {
		x := &t.takes[i]
		out := res.Publish[i]
		r.l.metrics.published(&t.cmd.Publish[i], out.Status)
		if x.s != last {
			last = x.s
			if answer = answers[last]; answer == nil {
				answer = new(rpc.PublishAck)
				answers[last] = answer
			}
		}
		answer.Through = x.item.StreamSeq
		switch out.Status {
		case shard.StatusStored:
			r.keptApplied(x, out, res.Time, &t.cmd.Publish[i], &a)
		case shard.StatusDuplicate: // answered as what it is: kept
		case shard.StatusNoSubscribers:
			answer.Exceptions = append(answer.Exceptions, rpc.PublishException{StreamSeq: x.item.StreamSeq})
		case shard.StatusRefused:
			refusal := &pb.Refusal{Condition: condLimit, Reason: uint32(model.ReasonCanceled)}
			if f := t.cmd.Publish[i].Refusal; f != nil {
				refusal = f
			}
			answer.Exceptions = append(answer.Exceptions, rpc.PublishException{StreamSeq: x.item.StreamSeq, Refusal: refusal})
		default:
			// The lane was forgotten, or another command took the number: they have to agree again.
			answer.Through = 0
			r.reset(x.s, "the lane is not as it was")
		}
	}
	for s, answer := range answers {
		if answer.Through > 0 {
			s.sayAnswers(answer)
		}
	}
}

// keptApplied hands a message that is kept to the topics that have it now.
func (r *reign) keptApplied(x *take, out shard.PublishResult, time int64, of *shard.StreamPublish, a *arena) {
	size, selected := of.Size(), out.SelectorTopics
	var payload []byte
	for _, at := range x.into {
		place := out.Location
		if at != x.topic {
			place, selected = selected[0], selected[1:]
		}
		p := at.topic
		if p == nil || place.Topic == 0 {
			continue
		}
		m := message{seq: place.At.Seq, time: time, life: of.Expiry, before: place.At.Totals.Sub(size), at: place.At.Totals, rest: of.TailSize}
		if p.links > 0 {
			if payload == nil {
				payload = a.copy(x.item.Payload)
			}
			m.payload = payload
		}
		r.append(p, m)
	}
}

func (r *reign) retryAfter() uint32 { return uint32(r.l.cfg.RetryAfter.Milliseconds()) }
