package meta

import (
	"context"
	"strings"
	"testing"
	"time"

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

// delayedCaller holds each call until release is closed.
type delayedCaller struct {
	rpc.Caller
	release chan struct{}
}

func (d delayedCaller) CallLeader(ctx context.Context, shard uint32, req proto.Message) (proto.Message, error) {
	<-d.release
	return d.Caller.CallLeader(ctx, shard, req)
}

// A leader does not know that it was deposed, and keeps trying to start a cursor that its successor has ended.
func TestG02DeposedLeaderCannotStartEndedCursor(t *testing.T) {
	var release chan struct{}
	delayFirstNode := func(cfg *Config) {
		if release == nil {
			release = make(chan struct{})
			cfg.Shards = delayedCaller{cfg.Shards, release}
		}
	}
	inCluster(t, 1, delayFirstNode, func(t *testing.T, c *cluster) {
		ctx, cancel := context.WithTimeout(c.ctx, time.Second)
		defer cancel()
		if _, err := c.client.CallLeader(ctx, rpc.MetaGroup, attachRequest("l", "a", c.routers[0])); err == nil {
			t.Error("the attach succeeded without a cursor")
		}
		c.elect(c.nodes[1], time.Minute)
		id := c.open(attachRequest("l", "a", c.routers[0])).Sub
		if err := c.meta.Drop(c.ctx, &pb.SubscriptionRef{Name: "c/l", AnyOwner: true}); err != nil {
			t.Error(err)
		}
		c.awaitRemoved(id)
		close(release)
		time.Sleep(5 * time.Second)
		if _, ok := c.shards.cursor(id); ok {
			t.Error("the removed subscription has a cursor")
		}
	})
}
