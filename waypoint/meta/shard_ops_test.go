package meta

import (
	"encoding/json"
	"strings"
	"testing"

	"github.com/posthouse/posthouse/router/amqp/selector"
	"github.com/posthouse/posthouse/waypoint/rpc"
)

// A call that is too large would fail again and again, and no subscription of the shard would come or go.
func TestErrandsFitIntoACall(t *testing.T) {
	var e shardQueue
	for range maxOpsPerCall {
		e.add(shardOp{start: &rpc.StartCursor{Address: strings.Repeat("a", maxNameBytes), Selector: strings.Repeat("<", selector.MaxLength), Name: "n"}})
	}
	for len(e.ops) > 0 {
		var c rpc.UpdateCursorsRequest
		for _, x := range e.nextBatch() {
			c.Start = append(c.Start, *x.start)
		}
		if body, err := json.Marshal(c); err != nil || len(body) > rpc.MaxPacketBytes-1024 {
			t.Fatalf("a call of %d bytes, %v; %d are allowed", len(body), err, rpc.MaxPacketBytes)
		}
	}
}
