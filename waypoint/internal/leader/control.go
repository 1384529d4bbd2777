package leader

import (
	"errors"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/router/common/queue"
	"github.com/posthouse/posthouse/waypoint/internal/leader/batch"
	"github.com/posthouse/posthouse/waypoint/internal/leader/droplog"
	"github.com/posthouse/posthouse/waypoint/internal/leader/ingest"
	"github.com/posthouse/posthouse/waypoint/internal/leader/limiter"
	"github.com/posthouse/posthouse/waypoint/internal/leader/move"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

// control executes the requests that change a shard's cursors (a cursor is the shard's state for one subscription or queue).
// Meta, the Raft group that holds the list of subscriptions, asks to create, change and delete cursors. Operators ask to drop
// messages and to pause subscriptions.
//
// A request is queued until the leader builds its next batch, which is the set of changes that it proposes as one Raft command. A
// collect method then adds the change to the batch, and moves the request to a "proposed" list. Once the batch has been applied,
// control.applied answers the request.
type control struct {
	*env
	links        *linkManager
	deadLetters  *deadLetters
	limiter      *limiter.Limiter
	transactions *ingest.Transactions

	// These callbacks run after a batch has deleted a cursor or changed a cursor's limits.
	onDeleted, onLimitsChanged func(*shard.Cursor)

	updates    []*cursorUpdate
	operations []*operation

	proposedUpdates    []*cursorUpdate
	proposedOperations []*operation
	proposedDeletes    []shard.Cursor // the deleted cursors, as they were before the batch
}

// cursorUpdate is a request from meta to create, change or delete cursors.
type cursorUpdate struct {
	request     *pb.UpdateCursorsRequest
	reply       replyFunc
	response    *pb.UpdateCursorsResponse
	firstCreate int      // where the cursors of request.Start begin in the command's CreateCursor, and in shard.Result.Created
	busy        []uint64 // subscriptions that were not deleted because they are in use
}

// operation is an operator's request to change one subscription.
type operation struct {
	sub uint64
	// collect adds the change to the batch. It returns false if there is nothing to change.
	collect func(*batch.Batch, *shard.Cursor) bool
	// respond sends the response, given the cursor after the change.
	respond func(*shard.Cursor)
	fail    func(error)
}

func errNoCursor(sub uint64) error {
	return rpc.Errorf(amqp.ErrCondNotFound, "the shard has no cursor for subscription %d", sub)
}

// updateCursors handles pb.UpdateCursorsRequest.
func (c *control) updateCursors(req *pb.UpdateCursorsRequest, reply replyFunc) {
	c.updates = append(c.updates, &cursorUpdate{request: req, reply: reply, response: new(pb.UpdateCursorsResponse)})
}

// dropMessages handles pb.DropMessagesRequest.
func (c *control) dropMessages(req *pb.DropMessagesRequest, reply replyFunc) {
	if req.Seq != 0 && c.links.dispatcher.locks.has(req.Sub, req.Seq) {
		reply(nil, rpc.Errorf("amqp:resource-locked", "message %d is locked by a transaction; repeat when that has ended", req.Seq))
		return
	}
	var missing, skipping bool
	var erased uint64
	var readErr error
	c.operations = append(c.operations, &operation{
		sub: req.Sub,
		collect: func(b *batch.Batch, cur *shard.Cursor) bool {
			skipping = req.Seq != 0 && !req.Erase && c.skipToDeadLetters(b, cur, req.Seq, reply)
			if skipping {
				// This batch has nothing to change. The message is first moved to the dead-letter address and dropped by a later
				// batch, and skipToDeadLetters then sends the reply.
				return false
			}
			if erased, readErr = droplog.Erase(c.machine, b, cur, req); readErr != nil {
				return false
			}
			var drops []shard.Drop
			drops, missing = c.limiter.DropRequested(b, cur, req)
			b.Cmd.Drop = append(b.Cmd.Drop, drops...)
			return len(drops) > 0 || req.Erase
		},
		respond: func(cur *shard.Cursor) {
			if readErr != nil {
				reply(nil, &rpc.UnavailableError{Text: readErr.Error()})
			} else if !skipping {
				reply(&pb.DropMessagesResponse{DroppedByOperator: cur.Causes[model.CauseOperator].Messages, NotFound: missing, Erased: erased}, nil)
			}
		},
		fail: func(err error) { reply(nil, err) },
	})
}

// skipToDeadLetters starts dead-lettering a single message that an operator has asked to drop (to "skip"). It returns false if
// the message is not in the backlog, has no dead-letter address, or is already being moved there. Otherwise it takes over the
// reply, and sends it when the move has ended or failed.
func (c *control) skipToDeadLetters(b *batch.Batch, cur *shard.Cursor, seq uint64, reply replyFunc) bool {
	if !movesDrops(c.cfg, cur, model.CauseOperator) || c.deadLetters.isMoving(cur.Sub, seq) {
		return false
	}
	m, found := c.limiter.FindMessage(b, cur, seq)
	if !found {
		return false
	}
	sub := cur.Sub
	to, err := c.skipDestination(cur, m.Address)
	if err != nil {
		reply(nil, err)
		return true
	}
	c.deadLetters.skip(c.links.openCursor(sub), &m, func(err error) {
		if err != nil {
			reply(nil, err)
			return
		}
		after, _ := c.machine.Cursor(sub)
		reply(&pb.DropMessagesResponse{DroppedByOperator: after.Causes[model.CauseOperator].Messages, DeadLetterAddress: to}, nil)
	})
	return true
}

// skipDestination returns the dead-letter queue for a message that an operator skips. It returns "" if the message is dropped
// instead, because there is no such queue or the move is not permitted (move.ErrDenied). storedAddress is the address in the
// message's record.
func (e *env) skipDestination(cur *shard.Cursor, storedAddress string) (string, error) {
	to, err := move.Destination(e.cfg.Mover, cur, cur.AddressOf(storedAddress), model.CauseOperator)
	if err != nil && !errors.Is(err, move.ErrDenied) {
		return "", &rpc.UnavailableError{Text: err.Error()}
	}
	return to, nil
}

// pause handles pb.PauseRequest, which either pauses or resumes a subscription.
func (c *control) pause(req *pb.PauseRequest, reply replyFunc) {
	c.operations = append(c.operations, &operation{
		sub: req.Sub,
		collect: func(b *batch.Batch, cur *shard.Cursor) bool {
			duration := req.For
			start := c.cfg.Raft.Now()
			if req.Until != 0 {
				// A pause is measured on the Raft group's monotonic clock, so convert the wall time in req.Until to a duration.
				// The duration is at least 1 ms, because 0 would mean "resume".
				duration = max(req.Until-c.cfg.Raft.Timeline().Wall(start), 1)
			}
			if duration == 0 || duration == rpc.UntilResumed {
				// Neither a resume nor an indefinite pause needs a start time. Without one, a repeated request finds the same
				// status below and changes nothing.
				start = 0
			}
			if status := b.Status(cur); status.Paused == duration && status.PausedAt == start {
				return false
			}
			status := b.EditStatus(cur)
			status.Paused = duration
			status.PausedAt = start
			return true
		},
		respond: func(*shard.Cursor) { reply(nil, nil) },
		fail:    func(err error) { reply(nil, err) },
	})
}

func (c *control) collectOperations(b *batch.Batch) {
	for _, op := range c.operations {
		switch cur, ok := c.machine.Cursor(op.sub); {
		case !ok:
			op.fail(errNoCursor(op.sub))
		case op.collect(b, &cur):
			c.proposedOperations = append(c.proposedOperations, op)
		default:
			op.respond(&cur)
		}
	}
	c.operations = queue.Emptied(c.operations)
}

// collectCursorUpdates adds meta's requests to the batch. Meta numbers its requests to a shard, and they take effect in that
// order, one per command, so that a delayed request cannot undo a newer request. A request that is out of order is answered with
// the expected number. A request with the number 0 comes from an operator, and is always applied.
func (c *control) collectCursorUpdates(b *batch.Batch) {
	for _, u := range c.updates {
		if number := u.request.Number; number != 0 {
			// A command carries at most one numbered request, so a second one is answered like a request that is out of order.
			// The expected number comes from the applied state, and ignores a request in this batch, because the batch may still
			// fail to commit.
			expected := c.machine.LastMetaRequest() + 1
			if number != expected || b.Cmd.MetaRequest != 0 {
				u.reply(&pb.UpdateCursorsResponse{ExpectedNumber: expected}, nil)
				continue
			}
			b.Cmd.MetaRequest = number
		}
		c.collectUpdate(b, u)
		c.proposedUpdates = append(c.proposedUpdates, u)
	}
	c.updates = queue.Emptied(c.updates)
	// Copy the cursors, because onDeleted needs their state after the command has deleted them.
	for _, sub := range b.Cmd.DeleteCursor {
		if cur, ok := c.machine.Cursor(sub); ok {
			c.proposedDeletes = append(c.proposedDeletes, cur)
		}
	}
}

func (c *control) collectUpdate(b *batch.Batch, u *cursorUpdate) {
	req := u.request
	u.firstCreate = len(b.Cmd.CreateCursor)
	for _, s := range req.Start {
		b.Cmd.CreateCursor = append(b.Cmd.CreateCursor, shard.NewCursor(s))
		// Meta may repeat the request to create a cursor. The repetition must not turn an existing exclusive cursor into a shared
		// one.
		if cur, exists := c.machine.Cursor(s.Sub); s.Shared && (!exists || cur.Shared) {
			b.Cmd.Share = append(b.Cmd.Share, s.Sub)
		}
	}
	b.Cmd.DeleteCursor = append(b.Cmd.DeleteCursor, req.End...)
	b.Cmd.ReportReplaced = append(b.Cmd.ReportReplaced, req.ReportReplaced...)
	// deleteIf deletes each cursor in subs that meets the condition, and adds the others to u.busy. Meta leaves the check to the
	// shard's leader, because meta's information may be stale. A cursor also counts as busy if a prepared transaction has
	// reserved room in the cursor's feed, because the transaction may still store messages there.
	deleteIf := func(subs []uint64, condition func(*shard.Cursor) bool) {
		for _, sub := range subs {
			if cur, ok := c.machine.Cursor(sub); ok && (!condition(&cur) || c.transactions.Reserved(cur.Feed).Messages > 0) {
				u.busy = append(u.busy, sub)
			} else {
				b.Cmd.DeleteCursor = append(b.Cmd.DeleteCursor, sub)
			}
		}
	}
	isEmpty := func(cur *shard.Cursor) bool {
		// If the batch was held, it already has acknowledgements.
		return b.Remaining(cur.Sub, cur.Backlog).Messages == 0 && cur.Recoverable.Messages == 0
	}
	isIdle := func(cur *shard.Cursor) bool { return cur.Shared && isEmpty(cur) && len(cur.Holders) == 0 }
	// EndUnbound lists ordinary queues that are each being replaced by a bound queue (a queue with bindings to exchanges) of the
	// same name. If the old queue has never had a message, it may be deleted even while links are attached: no delivery is in
	// flight, so the links can simply reattach to the bound queue.
	isNew := func(cur *shard.Cursor) bool { return cur.End == cur.Start && cur.Seeks == 0 && isEmpty(cur) }
	deleteIf(req.EndIdle, isIdle)
	deleteIf(req.EndEmpty, isEmpty)
	deleteIf(req.EndUnbound, func(cur *shard.Cursor) bool { return isIdle(cur) || isNew(cur) })
	for _, update := range req.Limits {
		// collectSettings also adds a rename, or a change of the removed flag, to the batch.
		b.Cmd.SetLimits = append(b.Cmd.SetLimits, shard.SetLimits{Sub: update.Sub, Limits: c.collectSettings(b, update)})
	}
	c.limiter.Resume(req.Resume)
}

// collectSettings adds three kinds of change to the batch: a new name or owner, making the subscription shared, and a change of
// the flag Removed (deleted, but still restorable). It returns the limits to set. If the update is older than the last change of
// Removed, collectSettings adds nothing and returns the cursor's current limits.
func (c *control) collectSettings(b *batch.Batch, update *pb.CursorLimits) model.Limits {
	limits := rpc.Limits(update.Limits).Enforced()
	cur, ok := c.machine.Cursor(update.Sub)
	switch {
	case !ok:
		return limits
	case update.Version != 0 && update.Version < cur.Status.Version:
		return cur.Limits
	case update.Removed != cur.Status.Removed:
		status := b.EditStatus(&cur)
		status.Removed = update.Removed
		status.Version = update.Version
	}
	if update.Shared && !cur.Shared {
		b.Cmd.Share = append(b.Cmd.Share, update.Sub)
	}
	if rename := cur.RenameFor(update); rename != nil {
		b.Cmd.Rename = append(b.Cmd.Rename, rename)
	}
	return limits
}

// applied notifies the other components of the batch's changes, and answers the requests in the batch.
func (c *control) applied(b *batch.Batch, res *shard.Result) {
	for _, u := range c.proposedUpdates {
		for _, sub := range u.request.EndUnbound {
			if _, exists := c.machine.Cursor(sub); !exists {
				// This queue was deleted so that a bound queue can take over its name. Close its links with an error that tells
				// the routers to attach again. Do so before onDeleted, below, which would tell them that the queue is gone for
				// good.
				c.links.queueReplaced(sub)
			}
		}
	}
	for i := range c.proposedDeletes {
		c.onDeleted(&c.proposedDeletes[i])
	}
	for _, op := range b.Cmd.SetLimits {
		if cur, ok := c.machine.Cursor(op.Sub); ok {
			c.onLimitsChanged(&cur)
		}
	}
	for _, u := range c.proposedUpdates {
		c.updateApplied(u, res)
	}
	for _, op := range c.proposedOperations {
		if cur, ok := c.machine.Cursor(op.sub); ok {
			op.respond(&cur)
		} else {
			op.fail(errNoCursor(op.sub))
		}
	}
	c.proposedDeletes = queue.Emptied(c.proposedDeletes)
	c.proposedUpdates = queue.Emptied(c.proposedUpdates)
	c.proposedOperations = queue.Emptied(c.proposedOperations)
}

func (c *control) updateApplied(u *cursorUpdate, res *shard.Result) {
	refuse := func(sub uint64, condition, format string) {
		u.response.Refused = append(u.response.Refused, &pb.CursorRefusal{Sub: sub, Error: rpc.Errorf(condition, format, sub).Proto()})
	}
	for i := range u.request.Start {
		created := res.Created[u.firstCreate+i]
		c.rates.Add(created.Sub, c.epoch.Now())
		if created.Refused {
			refuse(created.Sub, "amqp:precondition-failed",
				"subscription %d has no address, or already has a cursor with another address or selector")
		}
	}
	for _, sub := range u.busy {
		refuse(sub, "amqp:resource-locked", "subscription %d is in use")
	}
	if len(u.request.Limits) > 0 {
		// New limits may require drops, which the next batch makes. To delay meta's response until then, queue u again with an
		// empty request.
		u.request = &pb.UpdateCursorsRequest{}
		u.busy = nil
		c.updates = append(c.updates, u)
		return
	}
	u.reply(u.response, nil)
}

// failAll fails all requests when this replica stops leading. Queued requests get a not-leader error. Proposed requests may still
// take effect, so they get the given "outcome unknown" error.
func (c *control) failAll(unknown error) {
	fail := func(updates []*cursorUpdate, operations []*operation, err error) {
		for _, u := range updates {
			u.reply(nil, err)
		}
		for _, op := range operations {
			op.fail(err)
		}
	}
	fail(c.proposedUpdates, c.proposedOperations, unknown)
	fail(c.updates, c.operations, c.epoch.NotLeader())
}
