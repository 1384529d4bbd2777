package meta

import (
	"strings"
	"testing"

	"google.golang.org/protobuf/proto"

	"github.com/posthouse/posthouse/router/amqp/selector"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// An oversized call would fail forever and block every later operation on the shard.
func TestShardOpsFitIntoOneCall(t *testing.T) {
	var e shardQueue
	for range maxOpsPerCall {
		start := &pb.StartCursor{Address: strings.Repeat("a", maxNameBytes), Selector: strings.Repeat("<", selector.MaxLength), Name: "n"}
		e.add(shardOp{request: &pb.UpdateCursorsRequest{Start: []*pb.StartCursor{start}}})
	}
	for len(e.ops) > 0 {
		c := new(pb.UpdateCursorsRequest)
		for _, x := range e.nextBatch() {
			proto.Merge(c, x.request)
		}
		if body, err := proto.Marshal(c); err != nil || len(body) > rpc.MaxPacketBytes-1024 {
			t.Fatalf("got a call of %d bytes, %v; the maximum is %d", len(body), err, rpc.MaxPacketBytes)
		}
	}
}
