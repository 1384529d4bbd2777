package leader

import (
	"errors"

	"google.golang.org/protobuf/proto"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/router/common/queue"
	"github.com/posthouse/posthouse/waypoint/internal/dispatch"
	"github.com/posthouse/posthouse/waypoint/internal/leader/message"
	"github.com/posthouse/posthouse/waypoint/internal/leader/move"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// requeue is an operator's request to move messages of a subscription, typically a dead-letter queue, back to their origin or to
// another address. The moves take the steps described at deadLetters. The request is answered when each message has either failed
// to move, or has been moved and dropped from the subscription's backlog.
type requeue struct {
	to       string
	reply    replyFunc
	moving   int // the number of messages whose move has not ended
	response *pb.RequeueResponse
}

// errDropped is the result for a message that was dropped while it was being requeued.
var errDropped = errors.New("the message was dropped in the meantime")

// requeue handles pb.RequeueRequest. It searches for the messages on another goroutine, and then calls beginRequeue on the
// leader's loop.
func (d *deadLetters) requeue(req *pb.RequeueRequest, reply replyFunc) {
	if _, ok := d.machine.Cursor(req.Sub); !ok {
		reply(nil, errNoCursor(req.Sub))
		return
	}
	r := &requeue{to: req.To, reply: reply, response: new(pb.RequeueResponse)}
	d.requeues[r] = struct{}{}
	d.epoch.Go(func() {
		messages, denied, next, err := move.FindRequeueable(d.epoch.Context(), d.machine, req)
		d.epoch.Post(func() {
			if err != nil {
				d.finishRequeue(r, &rpc.UnavailableError{Text: err.Error()})
				return
			}
			r.response.Next = next
			r.response.Failed = denied
			d.beginRequeue(r, req.Sub, messages)
		})
	})
}

// beginRequeue starts moving the given messages, except for messages that a consumer or a transaction may hold.
func (d *deadLetters) beginRequeue(r *requeue, sub uint64, messages []message.Message) {
	c := d.links.openCursor(sub)
	if c == nil {
		d.finishRequeue(r, errNoCursor(sub))
		return
	}
	cur, _ := d.machine.Cursor(sub)
	// After a failover, this leader does not know which messages the earlier leader has delivered, until the routers reattach.
	// Any message with a seq up to inDoubt may still be at a consumer.
	inDoubt := d.dispatcher.inDoubtThrough(&cur)
	for i := range messages {
		m := &messages[i]
		e := c.find(m.Seq)
		isOut := e != nil && e.State != dispatch.Waiting
		// Leave the message alone if a consumer, a transaction or another move may have it, or if it has left the backlog since
		// the search.
		if m.Seq <= inDoubt || isOut || d.machine.IsSettled(sub, m.Seq) || d.dispatcher.locks.has(sub, m.Seq) {
			r.response.Busy++
			continue
		}
		r.moving++
		d.beginMove(c, d.dispatcher.track(c, m), pendingMove{cause: model.CauseRequeued, request: r})
	}
	if r.moving == 0 {
		d.finishRequeue(r, nil)
	}
}

// skip handles an operator's request to skip a message, by dead-lettering the message even if it is in flight. The move is
// tracked as a requeue of one message. skip calls done with nil when the message has left the backlog, or with the reason why the
// message stays.
func (d *deadLetters) skip(c *cursor, m *message.Message, done func(error)) {
	r := &requeue{moving: 1, response: new(pb.RequeueResponse)}
	r.reply = func(_ proto.Message, err error) {
		// A failed move does not matter if the message has left the backlog in another way.
		if failed := r.response.Failed; err == nil && len(failed) > 0 && !d.machine.IsSettled(c.sub, m.Seq) {
			err = rpc.Errorf(amqp.ErrCondPreconditionFailed, "message %d stays, because its dead-letter address has not accepted it: %s",
				m.Seq, failed[0].Error)
		}
		done(err)
	}
	d.requeues[r] = struct{}{}
	e := d.dispatcher.track(c, m)
	// The skip overrides a consumer's outcome that is not yet committed, so tell the router that the outcome is ignored.
	ackUncommitted(e)
	d.beginMove(c, e, pendingMove{cause: model.CauseOperator, request: r})
}

// moveDropped records that a batch (a Raft command) has dropped from the backlog a message that was withheld from consumers.
// Normally that is the last step of the message's move, after the destination has stored the message.
func (d *deadLetters) moveDropped(sub, seq uint64) {
	if s := d.moves[sub]; s != nil {
		s.toDrop.Delete(seq)
		// A finished move has already left toMove, so pending.request is nil and requeueResult does nothing. If the message is
		// still in toMove, something else dropped it before the move finished, and the requeue that waits for the message, if
		// any, records a failure.
		pending, _ := s.toMove.Delete(seq)
		d.requeueResult(pending.request, seq, errDropped)
	}
}

// requeueResult records the result of moving one message of r. If r is nil, no operator has requested the move, and the call does
// nothing.
func (d *deadLetters) requeueResult(r *requeue, seq uint64, err error) {
	if r == nil {
		return
	}
	r.moving--
	if err == nil {
		r.response.Requeued++
	} else {
		r.response.Failed = append(r.response.Failed, &pb.RequeueFailure{Seq: seq, Error: err.Error()})
	}
	switch {
	case r.moving > 0:
	case r.response.Requeued > 0:
		// Answer only after a batch has dropped the moved messages, so that the operator does not see them in this backlog.
		d.finished = append(d.finished, r)
	default:
		d.finishRequeue(r, nil)
	}
}

// applied answers the requeues whose messages the batch has dropped.
func (d *deadLetters) applied() {
	for _, r := range d.proposed {
		d.finishRequeue(r, nil)
	}
	d.proposed = queue.Emptied(d.proposed)
}

// finishRequeue answers r, unless r has already been answered.
func (d *deadLetters) finishRequeue(r *requeue, err error) {
	if _, waiting := d.requeues[r]; !waiting {
		return
	}
	delete(d.requeues, r)
	if err != nil {
		r.reply(nil, err)
		return
	}
	r.reply(r.response, nil)
}

// failAll fails the unanswered requeues at the end of the epoch.
func (d *deadLetters) failAll(err error) {
	for r := range d.requeues {
		d.finishRequeue(r, err)
	}
}
