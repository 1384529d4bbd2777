package shard

import (
	"bytes"
	"cmp"
	"fmt"
	"maps"
	"slices"

	"google.golang.org/protobuf/proto"

	"github.com/posthouse/posthouse/waypoint/internal/pb"
)

// This file adds transactions to the model, the generator and the comparison of TestReplicasAgreeWithTheModelInRandomHistories.

type modelTransactions struct {
	prepared  []modelPrepared
	decisions []TransactionID
}

type modelPrepared struct {
	op      *Transaction
	parts   uint64
	payload []byte
}

// publishAll applies the publishes of a command. Those of a part are stored if and only if the part commits.
func (m *reference) publishAll(publishes []StreamPublish, index uint64, now int64) {
	var committed *Transaction
	for _, p := range publishes {
		switch {
		case p.Decision == DecisionTransaction:
			committed = m.transaction(p, now)
			for _, s := range committed.GetSettlements() {
				if k := m.cursors[s.Sub]; s.Failures == 0 {
					m.settle(s.Sub, []Range{{From: s.Seq, Through: s.Seq}}, 0, index)
				} else if k != nil && slices.Contains(k.pending(), s.Seq) {
					k.failed[s.Seq] = max(k.failed[s.Seq], s.Failures)
				}
			}
		case p.Stream != 0:
			committed = nil
			m.publish(p, now)
		case committed != nil:
			m.store(p, nil, now)
		}
	}
}

// transaction applies a part's own operation, and returns the operation that commits, if any.
func (m *reference) transaction(p StreamPublish, now int64) *Transaction {
	x, id := p.Transaction, TransactionIDFromProto(p.Transaction.Id)
	if p.Stream == 0 {
		return m.takePrepared(x.Id)
	}
	l := m.streams[p.Stream]
	if l == nil {
		return nil
	}
	if l.active = now; p.Number != l.last+1 {
		return nil
	}
	l.last++
	switch own := id.Router == l.owner.router; {
	case x.Id == nil:
		return x
	case x.Step == pb.ShardTransaction_PREPARE && own && m.findPrepared(x.Id) < 0:
		m.seq++
		m.prepared = append(m.prepared, modelPrepared{x, m.seq, p.Payload})
		return nil
	case x.Step == pb.ShardTransaction_COMMIT && own && id.Stream == l.id && id.Number > l.fence && !slices.Contains(m.decisions, id):
		m.decisions = append(m.decisions, id)
		return x
	}
	l.refused[p.Number] = LateRefusal()
	return nil
}

func (m *reference) findPrepared(id *pb.TransactionID) int {
	return slices.IndexFunc(m.prepared, func(p modelPrepared) bool { return proto.Equal(p.op.Id, id) })
}

func (m *reference) takePrepared(id *pb.TransactionID) (op *Transaction) {
	if i := m.findPrepared(id); i >= 0 {
		op = m.prepared[i].op
		m.prepared = slices.Delete(m.prepared, i, i+1)
	}
	return op
}

func (m *reference) endTransaction(x *EndTransaction, now int64) {
	switch id := TransactionIDFromProto(x.Id); x.Action {
	case pb.ShardEndTransaction_ABORT:
		m.takePrepared(x.Id)
	case pb.ShardEndTransaction_FENCE:
		if l := m.streams[id.Stream]; l != nil && l.owner.router == id.Router && !slices.Contains(m.decisions, id) {
			l.fence, l.active = max(l.fence, id.Number), now
		}
	case pb.ShardEndTransaction_FORGET:
		m.decisions = slices.DeleteFunc(m.decisions, func(d TransactionID) bool { return d == id })
	}
}

// transactions adds parts of every kind and the operations that end them. Many are repeated, late or of another router.
func (h *history) transactions(c *Command) {
	next := map[uint64]uint64{}
	for range 1 + h.rng.IntN(4) {
		p := StreamPublish{Stream: h.anyStream(), Decision: DecisionTransaction}
		if l := h.model.streams[p.Stream]; l != nil {
			p.Number = cmp.Or(next[p.Stream], l.last+1)
			if next[p.Stream] = p.Number + 1; h.rng.IntN(8) == 0 {
				p.Number--
			}
		}
		x := &Transaction{Id: h.transactionID(p.Stream), Settlements: h.settlements()}
		switch h.rng.IntN(5) {
		case 0:
			x.Id = nil
		case 1:
			x.Participants = []uint32{2}
		case 2, 3:
			x.Step, p.Payload = pb.ShardTransaction_PREPARE, bytes.Repeat([]byte{byte(h.rng.IntN(256))}, h.rng.IntN(2)*h.rng.IntN(300))
		case 4:
			p.Stream, p.Number, x = 0, 0, &Transaction{Step: pb.ShardTransaction_COMMIT_PREPARED, Id: h.preparedID()}
		}
		p.Transaction = x
		c.Publish = append(c.Publish, p)
		for range h.rng.IntN(3) {
			member := StreamPublish{Address: h.address(), Payload: make([]byte, h.rng.IntN(200))}
			h.maybeAddKey(&member)
			h.addFilteredFeeds(&member)
			c.Publish = append(c.Publish, member)
		}
	}
	for range h.rng.IntN(3) {
		x := &EndTransaction{Action: pb.ShardEndTransaction_Action(h.rng.IntN(3)), Id: h.transactionID(h.anyStream())}
		if n := len(h.model.decisions); x.Action == pb.ShardEndTransaction_ABORT {
			x.Id = h.preparedID()
		} else if n > 0 && h.rng.IntN(2) == 0 {
			d := h.model.decisions[h.rng.IntN(n)]
			x.Id = &pb.TransactionID{Router: d.Router, Decider: d.Decider, Stream: d.Stream, Number: d.Number}
		}
		c.EndTransaction = append(c.EndTransaction, x)
	}
}

// transactionID returns an ID that usually belongs to the stream, with a number near its fence.
func (h *history) transactionID(stream uint64) *pb.TransactionID {
	id := &pb.TransactionID{Router: fmt.Sprint("r", h.rng.IntN(3)), Decider: 1, Stream: h.anyStream(), Number: h.rng.Uint64N(4)}
	if l := h.model.streams[stream]; l != nil && h.rng.IntN(8) != 0 {
		id.Router, id.Stream, id.Number = l.owner.router, stream, id.Number+l.fence
	}
	return id
}

func (h *history) preparedID() *pb.TransactionID {
	if n := len(h.model.prepared); n > 0 && h.rng.IntN(5) != 0 {
		return h.model.prepared[h.rng.IntN(n)].op.Id
	}
	return h.transactionID(h.anyStream())
}

// settlements picks pending messages. Unlike a leader, the generator locks nothing, so they may be settled before the
// commit.
func (h *history) settlements() (list []*Settlement) {
	for _, sub := range slices.Sorted(maps.Keys(h.model.cursors)) {
		k := h.model.cursors[sub]
		pending := k.pending()
		for i, x := range k.feed.messages {
			if !slices.Contains(pending, x.seq) || h.rng.IntN(8) != 0 {
				continue
			}
			r := k.feed.span(i, i)
			s := &Settlement{Sub: sub, Seq: x.seq, Messages: r.After.Messages, Bytes: r.After.Bytes, Size: r.Totals().Bytes}
			if h.rng.IntN(6) == 0 {
				s.Count, s.Failures = 1, 1|FlagRejected
			}
			list = append(list, s)
		}
	}
	return list
}

func (h *history) compareTransactions() {
	h.t.Helper()
	table := &h.b.Transactions
	if prepared, decisions := table.Usage(); prepared != len(h.model.prepared) || decisions != len(h.model.decisions) {
		h.t.Fatalf("%d prepared parts and %d decisions, want %+v", prepared, decisions, h.model.modelTransactions)
	}
	for _, want := range h.model.prepared {
		got, ok := table.Prepared(TransactionIDFromProto(want.op.Id))
		if !ok || !proto.Equal(got.Transaction, want.op) {
			h.t.Fatalf("prepared part %v, want %v", got, want.op)
		}
		if payload, err := table.ReadPayload(got); err != nil || !bytes.Equal(payload, want.payload) {
			h.t.Fatalf("prepared part %v has payload %x, %v; want %x", got, payload, err, want.payload)
		}
	}
	for _, id := range h.model.decisions {
		if !table.Committed(id) {
			h.t.Fatalf("transaction %+v is not committed", id)
		}
	}
}
