package leader

import (
	"slices"

	"google.golang.org/protobuf/proto"

	"github.com/posthouse/posthouse/waypoint/internal/leader/batch"
	"github.com/posthouse/posthouse/waypoint/internal/leader/droplog"
	"github.com/posthouse/posthouse/waypoint/internal/leader/limiter"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

// pendingDrops keeps requests and new links from seeing that the limiter has postponed drops (limiter/postpone.go). A request is
// served only when the pending drops of its subscriptions are applied, and no further drops are postponed until its reply. So the
// components that serve requests need not know about pending drops.
type pendingDrops struct {
	*env
	limiter *limiter.Limiter
	pruner  *droplog.Pruner

	waiting          []*waitingRequest
	proposedAttaches []uint64 // the subscriptions that are held because the last batch gave them a holder
}

// waitingRequest is a request whose subscriptions have pending drops.
type waitingRequest struct {
	behind   []uint64 // the subscriptions that have yet to catch up
	unpruned []uint64 // the subscriptions that have caught up in the last batch, and may now exceed keep-dropped-bytes
	serve    func()
	reply    replyFunc
}

// admit calls serve, either at once or when the request's subscriptions have caught up.
func (p *pendingDrops) admit(req proto.Message, reply replyFunc, serve func(proto.Message, replyFunc)) {
	subs := p.subsOf(req)
	if len(subs) == 0 {
		serve(req, reply)
		return
	}
	releaseAndReply := func(response proto.Message, err error) {
		p.epoch.Post(func() { p.limiter.Release(subs) })
		reply(response, err)
	}
	w := &waitingRequest{behind: p.limiter.Hold(subs), serve: func() { serve(req, releaseAndReply) }, reply: reply}
	if len(w.behind) == 0 {
		w.serve()
		return
	}
	p.waiting = append(p.waiting, w)
}

// subsOf returns the subscriptions whose backlogs a request reads or changes.
func (p *pendingDrops) subsOf(req proto.Message) (subs []uint64) {
	addLimited := func(updates []*pb.CursorLimits) {
		for _, update := range updates {
			subs = append(subs, update.Sub)
		}
	}
	switch req := req.(type) {
	case interface{ GetSub() uint64 }:
		subs = []uint64{req.GetSub()}
	case *pb.DryRunDropRequest:
		subs = []uint64{req.Drop.GetSub()}
	case *pb.DryRunLimitsRequest:
		addLimited(req.Limits)
	case *pb.UpdateCursorsRequest:
		subs = slices.Concat(req.End, req.EndIdle, req.EndEmpty, req.EndUnbound)
		addLimited(req.Limits)
	case *pb.StatsRequest:
		if subs = req.Subs; len(subs) == 0 {
			subs = p.machine.Subs()
		}
	case *pb.FindRequest:
		feeds, _ := p.machine.FilteredFeeds(req.Address)
		unfiltered, _ := p.machine.FindFeed(shard.Unfiltered(req.Address))
		for _, t := range append(feeds, unfiltered) {
			subs = append(subs, p.machine.Subscribers(t.ID)...)
		}
	}
	return subs
}

// beginBatch serves the requests whose subscriptions have caught up in earlier batches.
func (p *pendingDrops) beginBatch() {
	p.limiter.Release(p.proposedAttaches)
	p.proposedAttaches = nil
	p.waiting = slices.DeleteFunc(p.waiting, func(w *waitingRequest) bool {
		isReady := len(w.behind)+len(w.unpruned) == 0
		if isReady {
			w.serve()
		}
		return isReady
	})
}

// collectAttaches adds the pending drops of the subscriptions to which the batch attaches a link. A link gets deliveries only
// when the batch has been applied, so it need not wait for a further batch.
func (p *pendingDrops) collectAttaches(b *batch.Batch) {
	for _, op := range b.Cmd.Attach {
		p.proposedAttaches = append(p.proposedAttaches, op.Sub)
	}
	for _, op := range b.Cmd.JoinShared {
		p.proposedAttaches = append(p.proposedAttaches, op.Sub)
	}
	for _, sub := range p.limiter.Hold(p.proposedAttaches) {
		b.Cmd.Drop = append(b.Cmd.Drop, p.limiter.PendingDrops(b, sub)...)
	}
}

// collect adds the drops for which requests wait.
func (p *pendingDrops) collect(b *batch.Batch) {
	if len(p.waiting) == 0 {
		return
	}
	budget := batch.NewScanBudget(p.cfg.Clock, p.cfg.CommandBytes)
	for _, w := range p.waiting {
		if len(w.unpruned) > 0 {
			w.unpruned = p.pruner.Prune(b, &budget, w.unpruned)
		} else {
			rest := p.limiter.CatchUp(b, &budget, w.behind)
			w.unpruned = w.behind[:len(w.behind)-len(rest)]
			w.behind = rest
		}
		if budget.Exhausted() {
			return
		}
	}
}

// failAll fails the waiting requests when this replica stops leading.
func (p *pendingDrops) failAll() {
	for _, w := range p.waiting {
		w.reply(nil, p.epoch.NotLeader())
	}
}
