package storeclient

import (
	"fmt"
	"sync"
	"testing/synctest"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// fakeShard simulates a shard's replicated state, which successive fakeLeaders share.
type fakeShard struct {
	w *harness

	mu             sync.Mutex
	leader         *fakeLeader
	index          uint64
	streams        map[uint64]*fakeStream
	log            []fakeMessage
	unmatched      map[string]bool // addresses without a subscription
	expiresStreams bool            // answer an unknown stream with StreamExpired
	cursors        map[uint64]*fakeCursor
	seen           []rpc.Message // every message received, except publishes
	helloed        []*pb.Hello
	parts          fakeParts

	pressure rpc.Pressure // sent in Welcome; set it only while no session is opening
	limits   model.Limits // of all subscriptions
}

type fakeStream struct {
	last    uint64
	refused map[uint64]*pb.Refusal
}

type fakeMessage struct {
	deferralBuffer, n uint64
	payload           string
	key               *model.DedupKey
}

// fakeCursor is a subscription whose backlog the test fills directly.
type fakeCursor struct {
	gen      uint64
	head     uint64
	open     map[uint64]*fakePosition // not acknowledged
	acked    []uint64
	outcomes map[uint64][]rpc.OutcomeState // committed outcomes
	overdue  []uint64                      // the seqs of those with rpc.FlagOverdue
	failures []uint64                      // outcomes that count toward max-deliveries
}

type fakePosition struct {
	count uint32
	seen  bool
	out   bool // in flight
	notes []byte
}

func (s *fakeShard) cursor(id uint64) *fakeCursor {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.cursors[id] == nil {
		s.cursors[id] = &fakeCursor{open: map[uint64]*fakePosition{}, outcomes: map[uint64][]rpc.OutcomeState{}}
	}
	return s.cursors[id]
}

// fill appends n messages to a subscription.
func (s *fakeShard) fill(id uint64, n int) {
	c := s.cursor(id)
	s.mu.Lock()
	for range n {
		c.head++
		c.open[c.head] = &fakePosition{}
	}
	l := s.leader
	s.mu.Unlock()
	if l != nil {
		l.dispatch()
	}
}

// setLimits changes the limits and notifies a subscription's link.
func (s *fakeShard) setLimits(id uint64, limits model.Limits) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.limits = limits
	s.leader.session.Send(&pb.StatusUpdate{Sub: id, Gen: s.cursors[id].gen, Status: &pb.SubscriptionStatus{Limits: limits.Encode()}})
	s.leader.session.Flush()
}

func (s *fakeShard) messages(kind string) []rpc.Message {
	s.mu.Lock()
	defer s.mu.Unlock()
	var out []rpc.Message
	for _, m := range s.seen {
		if rpc.Name(m) == kind {
			out = append(out, m)
		}
	}
	return out
}

// lead makes a node the leader in the given term, and disconnects the previous leader.
func (s *fakeShard) lead(node string, term uint64) *fakeLeader {
	s.depose()
	l := &fakeLeader{shard: s, term: term, links: map[uint64]*fakeLink{}}
	s.mu.Lock()
	s.leader = l
	s.mu.Unlock()
	v := s.w.hub(node).Serve(1, term, l)
	s.mu.Lock()
	l.service = v
	s.mu.Unlock()
	return l
}

func (s *fakeShard) depose() {
	s.mu.Lock()
	l := s.leader
	s.leader = nil
	s.mu.Unlock()
	if l != nil {
		l.service.Stop()
		synctest.Wait()
	}
}

// fakeLeader leads a fakeShard and commits immediately.
type fakeLeader struct {
	shard   *fakeShard
	term    uint64
	service *rpc.Service

	// Tests set these before any traffic. publish is called with the shard's lock held.
	publish       func(stream uint64, item *rpc.PublishItem) publishAction // by default, commit and acknowledge
	parts         func(*rpc.UploadPart) publishAction                      // likewise
	silent        bool                                                     // receive publishes, but neither commit nor acknowledge them
	noOutcomeAcks bool                                                     // commit outcomes without acknowledging them

	session        *rpc.Session
	deferralBuffer uint64
	links          map[uint64]*fakeLink
	window         uint64
	sentB          uint64
}

type fakeLink struct {
	gen      uint64
	limit    uint64
	used     uint64
	drain    bool
	drained  uint64
	delivers int
}

// publishAction is what a fakeLeader does with a publish.
type publishAction int

const (
	keep publishAction = iota
	refuse
	noView
	lost           // neither committed nor acknowledged
	keepSilent     // committed, but not acknowledged
	keepUnanswered // like keepSilent, but the leader goes on answering other messages
)

func (l *fakeLeader) Opened(s *rpc.Session, h *pb.Hello) {
	sh := l.shard
	sh.mu.Lock()
	defer sh.mu.Unlock()
	sh.helloed = append(sh.helloed, h)
	id := h.Stream
	if sh.streams[id] == nil {
		if id != 0 && sh.expiresStreams {
			s.Send(&pb.StreamExpired{})
			s.Flush()
			return
		}
		sh.index++
		id = sh.index
		sh.streams[id] = &fakeStream{refused: map[uint64]*pb.Refusal{}}
	}
	l.session, l.deferralBuffer = s, id
	l.window, l.sentB = 0, 0
	clear(l.links)
	w := &pb.Welcome{Term: l.term, Stream: id, LastSeq: sh.streams[id].last, Pressure: sh.pressure.Proto()}
	for n, r := range sh.streams[id].refused {
		w.Refused = append(w.Refused, &pb.RefusedPublish{StreamSeq: n, Refusal: r})
	}
	s.Send(w)
	s.Flush()
}

func (l *fakeLeader) Closed(s *rpc.Session, err error) {}

func (l *fakeLeader) Received(s *rpc.Session, list []rpc.Message) {
	sh := l.shard
	sh.mu.Lock()
	defer sh.mu.Unlock()
	if l.session != s {
		return
	}
	for _, m := range list {
		switch m := m.(type) {
		case *rpc.PublishBatch:
			l.published(m)
			continue
		case *rpc.UploadPart:
			l.part(m)
			continue
		case *pb.ActiveUploads:
			l.uploads(m)
		case *pb.FetchTail:
			l.fetch(m)
		case *pb.AckRefusals:
			for n := range sh.streams[l.deferralBuffer].refused {
				if n <= m.Through {
					delete(sh.streams[l.deferralBuffer].refused, n)
				}
			}
		case *pb.DeliveryWindow:
			l.window = m.Bytes
		case *pb.Attach:
			l.attach(m)
		case *pb.Credit:
			if k := l.links[m.Sub]; k != nil && k.gen == m.Gen {
				k.limit, k.drain = m.Limit, m.Drain
			}
		case *rpc.Outcome:
			l.outcome(m)
		case *pb.Detach:
			s.Send(&pb.Detached{Sub: m.Sub, Gen: m.Gen})
			delete(l.links, m.Sub)
		}
		sh.seen = append(sh.seen, m)
	}
	l.dispatchLocked()
	s.Flush()
}

func (l *fakeLeader) published(m *rpc.PublishBatch) {
	if l.silent {
		return
	}
	sh, stream := l.shard, l.shard.streams[l.deferralBuffer]
	a := rpc.PublishAck{}
	for i := range m.Items {
		item := &m.Items[i]
		if item.StreamSeq != stream.last+1 {
			l.session.Close(fmt.Sprintf("got %d after %d", item.StreamSeq, stream.last))
			sh.w.t.Errorf("publish %d after %d", item.StreamSeq, stream.last)
			return
		}
		f := keep
		if item.Canceled {
			f = refuse
		} else if l.publish != nil {
			f = l.publish(l.deferralBuffer, item)
		}
		if f == lost {
			// No later publish can be committed either.
			l.silent = true
			break
		}
		stream.last++
		switch f {
		case keep, keepSilent, keepUnanswered:
			sh.log = append(sh.log, fakeMessage{l.deferralBuffer, item.StreamSeq, l.whole(item), item.Key})
		case refuse:
			r := &pb.Refusal{Condition: "amqp:resource-limit-exceeded", Subscription: "s", Reason: uint32(model.ReasonLimit),
				Limit: 10, Used: 11}
			stream.refused[item.StreamSeq] = r
			a.Exceptions = append(a.Exceptions, rpc.PublishException{StreamSeq: item.StreamSeq, Refusal: r})
		case noView:
			if item.ToQueue { // a publish to a missing queue is refused
				r := &pb.Refusal{Condition: "amqp:internal-error", Reason: uint32(model.ReasonRemoved)}
				stream.refused[item.StreamSeq] = r
				a.Exceptions = append(a.Exceptions, rpc.PublishException{StreamSeq: item.StreamSeq, Refusal: r})
				break
			}
			sh.unmatched[string(item.Payload)] = true
			a.Exceptions = append(a.Exceptions, rpc.PublishException{StreamSeq: item.StreamSeq})
		}
		if f == keepSilent {
			l.silent = true
			break
		}
		if f != keepUnanswered {
			a.Through = item.StreamSeq
		}
	}
	if a.Through > 0 {
		l.session.Send(&a)
		l.session.Flush()
	}
}

func (l *fakeLeader) attach(m *pb.Attach) {
	c := l.shard.cursors[m.Sub]
	if c == nil {
		l.session.Send(&pb.LinkEnded{Sub: m.Sub, Gen: m.Gen, Condition: "amqp:resource-deleted", Description: "gone"})
		return
	}
	if m.Gen < c.gen {
		l.session.Send(&pb.LinkEnded{Sub: m.Sub, Gen: m.Gen, Condition: "amqp:link:stolen", Description: "late"})
		return
	}
	if old := l.links[m.Sub]; old != nil && old.gen < m.Gen {
		l.session.Send(&pb.LinkEnded{Sub: m.Sub, Gen: old.gen, Condition: "amqp:link:stolen", Description: "taken over"})
	}
	c.gen = m.Gen
	for _, p := range c.open {
		p.out = false
	}
	for _, h := range m.Unacked {
		if p := c.open[h.Seq]; p != nil && p.count == h.Attempts {
			p.out = true
		}
	}
	l.links[m.Sub] = &fakeLink{gen: m.Gen, limit: m.Credit, drain: m.Drain}
	l.session.Send(&pb.Attached{Sub: m.Sub, Gen: m.Gen,
		Status: &pb.SubscriptionStatus{Messages: uint64(len(c.open)), Limits: l.shard.limits.Encode()}})
}

func (l *fakeLeader) outcome(m *rpc.Outcome) {
	c := l.shard.cursors[m.Sub]
	if c.gen != m.Gen {
		return
	}
	answer := rpc.OutcomeAck{Sub: m.Sub, Gen: m.Gen}
	ignored := rpc.OutcomeAck{Sub: m.Sub, Gen: m.Gen, Ignored: true}
	for _, o := range m.Items {
		id := rpc.DeliveryID{Seq: o.Seq, Attempts: o.Attempts}
		p := c.open[o.Seq]
		if p == nil || p.count != o.Attempts || !p.out {
			ignored.Items = append(ignored.Items, id)
			continue
		}
		answer.Items = append(answer.Items, id)
		c.outcomes[o.Seq] = append(c.outcomes[o.Seq], o.State)
		if o.Flags&(rpc.FlagFailed|rpc.FlagUncounted) == rpc.FlagFailed {
			c.failures = append(c.failures, o.Seq)
		}
		if o.Flags&rpc.FlagOverdue != 0 {
			c.overdue = append(c.overdue, o.Seq)
		}
		p.out, p.seen = false, true
		switch o.State {
		case rpc.Accepted, rpc.Rejected:
			delete(c.open, o.Seq)
			c.acked = append(c.acked, o.Seq)
		case rpc.Modified:
			p.notes = o.Encoded
			if o.Flags&rpc.FlagFailed != 0 {
				p.count++
			}
		}
	}
	if !l.noOutcomeAcks {
		l.session.Send(&answer)
		l.session.Send(&ignored)
	}
}

func (l *fakeLeader) dispatch() {
	l.shard.mu.Lock()
	defer l.shard.mu.Unlock()
	if l.session != nil {
		l.dispatchLocked()
		l.session.Flush()
	}
}

func (l *fakeLeader) dispatchLocked() {
	for id, k := range l.links {
		c := l.shard.cursors[id]
		for k.used < k.limit {
			next := uint64(0)
			for seq, p := range c.open {
				if !p.out && (next == 0 || seq < next) {
					next = seq
				}
			}
			if next == 0 {
				if k.drain && k.drained != k.limit {
					k.drained = k.limit
					k.used = k.limit
					l.session.Send(&pb.Drained{Sub: id, Gen: k.gen, Limit: k.limit})
				}
				break
			}
			payload, p := fmt.Sprintf("m%d", next), c.open[next]
			if l.sentB >= l.window {
				break
			}
			l.sentB += uint64(len(payload) + len(p.notes))
			p.out = true
			k.used++
			k.delivers++
			l.session.Send(&rpc.Deliver{Sub: id, Gen: k.gen, Seq: next, Attempts: p.count, Redelivered: p.seen, Time: 5,
				Address: "a", Payload: []byte(payload),
				TailSize: uint64(len(l.shard.parts.tails[next])), Annotations: p.notes})
			p.seen = true
		}
		if k.drain && k.used == k.limit && k.drained != k.limit {
			k.drained = k.limit
			l.session.Send(&pb.Drained{Sub: id, Gen: k.gen, Limit: k.limit})
		}
	}
}
