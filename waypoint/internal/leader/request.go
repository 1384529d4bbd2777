package leader

import (
	"encoding/json"

	"github.com/posthouse/posthouse/waypoint/rpc"
)

// replyFunc answers a request with a response or an error. It must be called exactly once, on any goroutine.
type replyFunc func(response any, err error)

// Handle serves a request to the shard's leader; pass it to rpc.Hub.Handle. It never blocks. A replica that does not
// lead replies with an *rpc.NotLeaderError.
func (l *Leader) Handle(_, op string, body []byte, send func(body []byte, err error)) {
	reply := func(response any, err error) {
		if err != nil {
			send(nil, err)
			return
		}
		send(json.Marshal(response))
	}
	switch op {
	case rpc.OpCursors:
		handle(l, op, body, reply, func(s *leaderState, req *rpc.UpdateCursorsRequest) { s.control.updateCursors(req, reply) })
	case rpc.OpGiveUp:
		handle(l, op, body, reply, func(s *leaderState, req *rpc.DropMessagesRequest) { s.control.dropMessages(req, reply) })
	case rpc.OpPause:
		handle(l, op, body, reply, func(s *leaderState, req *rpc.PauseRequest) { s.control.pause(req, reply) })
	case rpc.OpRequeue:
		handle(l, op, body, reply, func(s *leaderState, req *rpc.RequeueRequest) { s.deadLetters.requeue(req, reply) })
	case rpc.OpStats:
		handle(l, op, body, reply, func(s *leaderState, req *rpc.StatsRequest) { s.inspector.stats(req, reply) })
	case rpc.OpPeek:
		handle(l, op, body, reply, func(s *leaderState, req *rpc.PeekRequest) { s.inspector.peek(req, reply) })
	case rpc.OpWouldGiveUp:
		handle(l, op, body, reply, func(s *leaderState, req *rpc.DryRunLimitsRequest) { s.inspector.dryRunLimits(req, reply) })
	case rpc.OpTryGiveUp:
		handle(l, op, body, reply, func(s *leaderState, req *rpc.DropMessagesRequest) { s.inspector.dryRunDrop(req, reply) })
	default:
		reply(nil, rpc.Errorf("amqp:not-implemented", "unknown shard request %q", op))
	}
}

// handle decodes a request and runs serve on the loop.
func handle[T any](l *Leader, op string, body []byte, reply replyFunc, serve func(*leaderState, *T)) {
	req := new(T)
	if len(body) > 0 {
		if err := json.Unmarshal(body, req); err != nil {
			reply(nil, rpc.Errorf("amqp:decode-error", "request %q: %v", op, err))
			return
		}
	}
	l.loop.Do(func(s *leaderState) { serve(s, req) }, func(err error) { reply(nil, err) })
}
