package meta

import (
	"context"

	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// Shards is the meta leader's interface to the shard leaders. All operations are idempotent.
type Shards interface {
	// Change returns once req is applied, with the operations that the shard refused permanently. After an error, part of
	// req may have been applied or may still be.
	Change(ctx context.Context, shard uint32, req *pb.UpdateCursorsRequest) ([]*pb.CursorRefusal, error)
	// Stats returns the statistics of those subs that have a cursor in the shard.
	Stats(ctx context.Context, shard uint32, subs []uint64) ([]*pb.CursorStats, error)
}

// RemoteShards implements Shards with calls to the shard leaders.
func RemoteShards(c rpc.Caller) Shards { return remoteShards{c} }

type remoteShards struct{ caller rpc.Caller }

func (r remoteShards) Change(ctx context.Context, shard uint32, req *pb.UpdateCursorsRequest) ([]*pb.CursorRefusal, error) {
	resp, err := rpc.Call[*pb.UpdateCursorsResponse](ctx, r.caller, shard, req)
	return resp.GetRefused(), err
}

func (r remoteShards) Stats(ctx context.Context, shard uint32, subs []uint64) ([]*pb.CursorStats, error) {
	resp, err := rpc.Call[*pb.StatsResponse](ctx, r.caller, shard, &pb.StatsRequest{Subs: subs})
	return resp.GetStats(), err
}

// Registry is a shard leader's interface to the meta leader. Its methods retry until they succeed or ctx ends.
type Registry struct{ Caller rpc.Caller }

// ReportIdle reports queues that have been unused for longer than their expires-after limit.
func (r Registry) ReportIdle(ctx context.Context, subs []uint64) error {
	_, err := r.Caller.CallLeader(ctx, rpc.MetaGroup, &pb.ReportIdleRequest{Subs: subs})
	return err
}

// FindDeadRouters returns those routers that no longer have a lease.
func (r Registry) FindDeadRouters(ctx context.Context, routers []*pb.RouterIncarnation) ([]*pb.RouterIncarnation, error) {
	resp, err := rpc.Call[*pb.FindDeadRoutersResponse](ctx, r.Caller, rpc.MetaGroup, &pb.FindDeadRoutersRequest{Routers: routers})
	return resp.GetDead(), err
}

// FindEnded returns those subs that meta has removed or never created, whose cursors the shard may delete.
func (r Registry) FindEnded(ctx context.Context, subs []uint64) ([]uint64, error) {
	resp, err := rpc.Call[*pb.FindEndedResponse](ctx, r.Caller, rpc.MetaGroup, &pb.FindEndedRequest{Subs: subs})
	return resp.GetEnded(), err
}
