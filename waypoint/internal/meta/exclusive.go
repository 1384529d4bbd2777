package meta

import (
	"strings"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// An exclusive queue is stored like any other queue, but Identity.Claim names the connection that owns the queue. That
// connection's router refuses other consumers, and deletes the queue when the connection ends. Meta deletes the queue only if the
// queue is "abandoned": its router has no lease, because the router has stopped or is cut off from meta. This file removes
// abandoned queues, and checks requests for exclusive queues.

const (
	// claimGrace is how long an exclusive queue outlives the lease of its router, so that a brief partition loses nothing.
	claimGrace = 10 * time.Second
	// exclusiveTombstone is how long a removed exclusive queue leaves a tombstone: a marker at its address that stops late
	// messages from recreating the queue. Other tombstones last for the undelete window (the time in which a deletion can be
	// undone). That is too long here, because a client may declare a new exclusive queue for each request, and the tombstones
	// would pile up.
	exclusiveTombstone = 10 * time.Minute
	// generatedPrefix begins the queue names that RabbitMQ's clients generate. Such a queue is useless once its client has left.
	generatedPrefix = "client.gen-"

	removedAsAbandoned = "it was exclusive, and its connection's node is gone"
)

// abandonedSince reports whether the router of the exclusive queue s has no lease, and since when, in milliseconds on the Raft
// group's clock.
func (m *Machine) abandonedSince(s *Subscription) (at int64, abandoned bool) {
	m.mu.RLock()
	defer m.mu.RUnlock()
	r := m.routers[routerOf(s.Identity.Claim)]
	// A router without a record has either shut down cleanly or not got its first lease yet. Count from the queue's creation at
	// the earliest, so that a new router has time to register.
	return max(r.GetChangedAt(), s.CreatedAt), r == nil || r.LostIndex != 0
}

// exclusiveQueues returns the active exclusive queues, in no particular order.
func (m *Machine) exclusiveQueues() (list []*Subscription) {
	m.mu.RLock()
	defer m.mu.RUnlock()
	for id := range m.exclusive {
		list = append(list, m.subs[id])
	}
	return list
}

// removeAbandoned removes the exclusive queues whose routers have been gone for claimGrace.
func (qs *queueService) removeAbandoned() {
	cutoff := qs.cfg.Group.Now() - claimGrace.Milliseconds()
	byShard := map[uint32][]*Subscription{}
	for _, s := range qs.machine.exclusiveQueues() {
		_, isBeingRemoved := qs.abandoned[s.ID]
		if at, abandoned := qs.machine.abandonedSince(s); abandoned && at < cutoff && !isBeingRemoved {
			qs.abandoned[s.ID] = struct{}{}
			shard := qs.machine.Shard(s.Address)
			byShard[shard] = append(byShard[shard], s)
		}
	}
	for shard, queues := range byShard {
		qs.countBacklogs(shard, queues, func(s *Subscription, backlog *pb.CursorStats) { qs.removeExclusive(s, backlog, func() {}) })
	}
}

// removeExclusive removes an exclusive queue if the queue is still abandoned, and calls done in either case. The check is
// repeated because the router may have regained its lease while countBacklogs waited for the shard. backlog tells the audit log
// how many messages the queue had, and is nil if the shard has not responded.
func (qs *queueService) removeExclusive(s *Subscription, backlog *pb.CursorStats, done func()) {
	current := qs.machine.sub(s.ID)
	_, isStillAbandoned := qs.machine.abandonedSince(s)
	if current == nil || current.State.ended() || !isStillAbandoned {
		delete(qs.abandoned, s.ID)
		done()
		return
	}
	qs.log.Info("removing a queue", "address", s.queueAddress(), "id", s.ID, "reason", removedAsAbandoned)
	qs.proposer.add(&pb.MetaRemove{Id: s.ID, Reason: removedAsAbandoned}, func(outcome) {
		delete(qs.abandoned, s.ID)
		if backlog == nil || backlog.Messages > 0 {
			qs.audit(s, "an exclusive queue has ended", "reason", removedAsAbandoned, "messages", auditedCount(backlog))
		}
		qs.lifecycle.advance(s.ID)
		done()
	})
}

// admitClaim checks a request against the rules for exclusive queues, and reports whether the request may proceed. s is the
// existing queue, or nil. If the result is false, admitClaim has failed the request or will call retry.
func (qs *queueService) admitClaim(q *request, in *pb.OpenQueueRequest, s *Subscription, retry func()) bool {
	switch {
	case s == nil && !in.Declare && (strings.HasPrefix(in.Address, generatedPrefix) || qs.machine.wasExclusive(in.Address)):
		// The address belonged to an exclusive queue that has ended, or has a generated name, and the request is not a
		// declaration. Typically a server is sending a late reply to a client that has left. Do not create a queue for that
		// reply: the new queue would never be deleted, and would prevent the client from declaring the name again.
		q.fail(rpc.Errorf(amqp.ErrCondNotFound, "the queue %q has ended with its connection; only a declaration creates it", in.Address))
	case s == nil || !in.Declare || proto.Equal(s.Identity.Claim, in.Claim):
		return true
	case s.Identity.Claim == nil:
		q.fail(rpc.Errorf(amqp.ErrCondPreconditionFailed, "the queue %q exists, and is not exclusive; use another name", s.Name()))
	default:
		if _, abandoned := qs.machine.abandonedSince(s); abandoned && in.AutoCreate {
			// Another connection owns the queue, but its router is gone. The same client has probably reconnected to another
			// node, so remove the old queue without waiting for claimGrace.
			qs.abandoned[s.ID] = struct{}{}
			qs.countBacklogs(qs.machine.Shard(s.Address), []*Subscription{s}, func(_ *Subscription, backlog *pb.CursorStats) {
				qs.removeExclusive(s, backlog, retry)
			})
		} else {
			q.fail(rpc.ErrClaimed(s.Name()))
		}
	}
	return false
}

// wasExclusive reports whether the address has the tombstone of an exclusive queue.
func (m *Machine) wasExclusive(address string) bool {
	m.mu.RLock()
	defer m.mu.RUnlock()
	return m.tombstones[address].GetExclusive()
}
