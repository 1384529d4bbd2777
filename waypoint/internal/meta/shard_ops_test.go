package meta

import (
	"encoding/json"
	"strings"
	"testing"

	"github.com/posthouse/posthouse/router/amqp/selector"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// An oversized call would fail forever and block every later operation on the shard.
func TestShardOpsFitIntoOneCall(t *testing.T) {
	var e shardQueue
	for range maxOpsPerCall {
		e.add(shardOp{start: &pb.StartCursor{Address: strings.Repeat("a", maxNameBytes), Selector: strings.Repeat("<", selector.MaxLength), Name: "n"}})
	}
	for len(e.ops) > 0 {
		c := new(pb.UpdateCursorsRequest)
		for _, x := range e.nextBatch() {
			c.Start = append(c.Start, &*x.start)
		}
		if body, err := json.Marshal(c); err != nil || len(body) > rpc.MaxPacketBytes-1024 {
			t.Fatalf("got a call of %d bytes, %v; the maximum is %d", len(body), err, rpc.MaxPacketBytes)
		}
	}
}
