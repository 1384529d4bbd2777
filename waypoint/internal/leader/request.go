package leader

import (
	"cmp"

	"google.golang.org/protobuf/proto"

	"github.com/posthouse/posthouse/waypoint/internal/loop"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// replyFunc completes a request with a response or an error. It must be called exactly once, on any goroutine.
type replyFunc = func(response proto.Message, err error)

// Handle serves a request to the shard's leader, and never blocks. Pass Handle to rpc.Hub.Handle. A replica that does not lead
// replies with an *rpc.NotLeaderError.
func (l *Leader) Handle(_ string, req proto.Message, reply replyFunc) {
	l.loop.Do(func(state loop.State) {
		s := state.(*leaderState)
		s.pendingDrops.admit(req, reply, s.serve)
	}, func(err error) { reply(nil, err) })
}

// heldRequest is a read-only request that waits until the held batch is applied.
type heldRequest struct {
	request proto.Message
	reply   replyFunc
}

func (s *leaderState) serve(req proto.Message, reply replyFunc) {
	s.dispatcher.hold.Release()
	switch req := req.(type) {
	case *pb.UpdateCursorsRequest:
		s.control.updateCursors(req, reply)
	case *pb.DropMessagesRequest:
		s.control.dropMessages(req, reply)
	case *pb.CheckLinksRequest:
		s.control.checkLinks(req, reply)
	case *pb.PauseRequest:
		s.control.pause(req, reply)
	case *pb.SeekRequest:
		s.seeker.seek(req, reply)
	case *pb.RebindRequest:
		s.rebinder.rebind(req, reply)
	case *pb.RequeueRequest:
		s.deadLetters.requeue(req, reply)
	case *pb.RedeliverRequest:
		s.redeliverer.Redeliver(req, reply)
	case *pb.FinishTransactionRequest:
		s.transactions.Finish(req, reply)
	case *pb.ResolveTransactionRequest:
		s.transactions.Resolve(req, reply)
	default:
		s.serveRead(req, reply)
	}
}

// serveHeldRequests is called when a batch has been applied.
func (s *leaderState) serveHeldRequests() {
	reads := s.heldRequests
	s.heldRequests = nil
	for _, r := range reads {
		s.serveRead(r.request, r.reply)
	}
}

func (s *leaderState) serveRead(req proto.Message, reply replyFunc) {
	if s.dispatcher.hold.IsHolding() {
		// The applied state still has messages that consumers have acknowledged, which the answer must not show.
		s.heldRequests = append(s.heldRequests, heldRequest{req, reply})
		return
	}
	switch req := req.(type) {
	case *pb.ListDropsRequest:
		s.inspector.listDrops(req, reply)
	case *pb.DiskUseRequest:
		s.inspector.answer(reply, func() proto.Message { return s.inspector.stored.DiskUse(req) })
	case *pb.LossesRequest:
		s.inspector.answer(reply, func() proto.Message { return s.inspector.stored.Losses(req) })
	case *pb.GetAccountRequest:
		reply(s.usageOf(req.User), nil)
	case *pb.StatsRequest:
		s.inspector.stats(req, reply)
	case *pb.BacklogHistoryRequest:
		s.inspector.backlogHistory(req, reply)
	case *pb.BrowseRequest:
		s.inspector.browse(req, reply)
	case *pb.PeekRequest:
		s.inspector.peek(req, reply)
	case *pb.FindRequest:
		s.inspector.find(req, reply)
	case *pb.DryRunLimitsRequest:
		s.inspector.dryRunLimits(req, reply)
	case *pb.DryRunDropRequest:
		s.inspector.dryRunDrop(cmp.Or(req.Drop, new(pb.DropMessagesRequest)), reply)
	default:
		reply(nil, rpc.Unsupported(req))
	}
}
