package rpc

import (
	"context"

	"google.golang.org/protobuf/proto"

	"github.com/posthouse/posthouse/waypoint/internal/pb"
)

// Handler serves requests that have an operation name and a JSON body.
type Handler func(from, op string, body []byte, reply func(body []byte, err error))

// Handle sets a Handler for a group.
func (h *Hub) Handle(group uint32, handler Handler) {
	if handler == nil {
		h.HandlePB(group, nil)
		return
	}
	h.HandlePB(group, func(from string, req proto.Message, reply func(proto.Message, error)) {
		q, ok := req.(*pb.NodeQueryRequest)
		if !ok {
			reply(nil, Unsupported(req))
			return
		}
		handler(from, q.Op, q.Body, func(body []byte, err error) { reply(&pb.NodeQueryResponse{Body: body}, err) })
	})
}

// Call is CallNode for a JSON request.
func (h *Hub) Call(ctx context.Context, node string, group uint32, op string, body []byte) ([]byte, error) {
	result, err := h.CallNode(ctx, node, group, &pb.NodeQueryRequest{Op: op, Body: body})
	resp, _ := result.(*pb.NodeQueryResponse)
	return resp.GetBody(), err
}

// CallLeader is CallLeaderPB for a JSON request.
func (h *Hub) CallLeader(ctx context.Context, group uint32, op string, body []byte) ([]byte, error) {
	resp, err := Call[*pb.NodeQueryResponse](ctx, h, group, &pb.NodeQueryRequest{Op: op, Body: body})
	return resp.GetBody(), err
}
