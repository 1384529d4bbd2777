package waypoint

import (
	"context"
	"errors"
	"fmt"

	"google.golang.org/protobuf/proto"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/admin"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// NodeHandler serves a request that another node sent with CallNode. The handler must not block, and must call reply exactly
// once, from any goroutine. If the handler replies with an *admin.Error, CallNode returns that error unchanged. Any other error
// tells the caller that the node is busy.
type NodeHandler func(op string, body []byte, reply func([]byte, error))

// HandleNode sets the handler for requests to this node. The waypoint does not interpret a request's operation or body.
func (w *Waypoint) HandleNode(h NodeHandler) {
	w.hub.Handle(rpc.NodeGroup, func(_ string, req proto.Message, reply func(proto.Message, error)) {
		query, ok := req.(*pb.NodeQueryRequest)
		if !ok {
			reply(nil, rpc.Unsupported(req))
			return
		}
		h(query.Op, query.Body, func(response []byte, err error) {
			if e, ok := errors.AsType[*admin.Error](err); ok {
				err = &rpc.Error{Condition: e.Condition, Description: e.Message}
			} else if err != nil {
				err = &rpc.UnavailableError{Text: err.Error()}
			}
			reply(&pb.NodeQueryResponse{Body: response}, err)
		})
	})
}

// CallNode sends one request to another node's NodeHandler, without retrying, and waits until the node responds or ctx is done.
// After an error that is not an *admin.Error, the request may or may not have taken effect.
func (w *Waypoint) CallNode(ctx context.Context, node, op string, body []byte) ([]byte, error) {
	result, err := w.hub.CallNode(ctx, node, rpc.NodeGroup, &pb.NodeQueryRequest{Op: op, Body: body})
	if e, ok := errors.AsType[*rpc.Error](err); ok {
		return nil, &admin.Error{Condition: e.Condition, Message: e.Description}
	}
	if _, ok := errors.AsType[*rpc.NotLeaderError](err); ok { // The other node has not called HandleNode yet.
		return nil, errors.New("the node is still starting")
	}
	response, _ := result.(*pb.NodeQueryResponse)
	if err == nil && w.isEdge(node) {
		if err := checkEdgeResponse(response.GetBody()); err != nil {
			return nil, err
		}
	}
	return response.GetBody(), err
}

// These constants bound the JSON in a response from an edge router, which is not trusted. A few bytes of JSON can take hundreds
// of bytes once decoded, so the bounds count rows (array elements) and items (array elements and object members). The longest
// legitimate response has 1 MiB, which is about 70,000 items in at most 17,000 rows.
const (
	maxEdgeResponseItems = 100_000
	maxEdgeResponseRows  = 20_000
)

// checkEdgeResponse returns an error if decoding the body could take too much memory (G7).
func checkEdgeResponse(body []byte) error {
	if items := model.CountJSONItems(body); items > maxEdgeResponseItems {
		return fmt.Errorf("the edge's response has %d items, and the limit is %d", items, maxEdgeResponseItems)
	}
	if rows := model.CountJSONElements(body); rows > maxEdgeResponseRows {
		return fmt.Errorf("the edge's response has %d rows, and the limit is %d", rows, maxEdgeResponseRows)
	}
	return nil
}
