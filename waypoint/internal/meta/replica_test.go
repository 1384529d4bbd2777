package meta

import (
	"context"
	"fmt"
	"log/slog"
	"testing"

	"google.golang.org/protobuf/proto"

	"github.com/posthouse/posthouse/raft"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/storage"
	"github.com/posthouse/posthouse/storage/storagetest"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
	"github.com/posthouse/posthouse/waypoint/rpctest"
)

// replica is a one-node cluster with a real log and state, on an in-memory disk.
type replica struct {
	t       *testing.T
	fabric  *rpctest.Fabric
	hub     *rpc.Hub
	store   *storage.Store
	node    *raft.Node
	machine *Machine
	stop    func()
	meta    adminClient
}

func openReplica(t *testing.T, fs *storagetest.FS) *replica {
	t.Helper()
	r := &replica{t: t, fabric: rpctest.NewFabric()}
	log := slog.New(slog.DiscardHandler)
	var err error
	if r.store, err = storage.Open(t.Context(), storagetest.Config(t, fs, "data")); err != nil {
		t.Fatal(err)
	}
	if r.node, err = raft.Open(raft.Config{Store: r.store, Fatal: func(msg string, err error) { t.Errorf("%s: %v", msg, err) }}); err != nil {
		t.Fatal(err)
	}
	state, err := r.store.State(rpc.MetaGroup)
	if err != nil {
		t.Fatal(err)
	}
	r.machine = NewMachine(MachineConfig{State: state, Fatal: func(msg string, err error) { t.Errorf("%s: %v", msg, err) }})
	group, err := r.node.Group(rpc.MetaGroup, r.machine)
	if err != nil {
		t.Fatal(err)
	}
	if r.hub, err = rpc.Open(rpc.Config{Network: r.fabric.Node("node"), Logger: log}); err != nil {
		t.Fatal(err)
	}
	r.meta = adminClient{r.hub}
	l, err := NewLeader(withStubs(Config{Machine: r.machine, Group: group, Hub: r.hub, Shards: stubShards{}, Seed: Seed{Shards: 3}}))
	if err != nil {
		t.Fatal(err)
	}
	ctx, cancel := context.WithCancel(t.Context())
	ended := make(chan error, 1)
	go func() { ended <- l.Run(ctx) }()
	r.stop = func() {
		cancel()
		<-ended
	}
	return r
}

func (r *replica) close() {
	r.stop()
	if err := r.node.Close(context.Background()); err != nil {
		r.t.Error(err)
	}
	if err := r.store.Close(); err != nil {
		r.t.Error(err)
	}
	r.hub.Close()
	r.fabric.Close()
}

// stubShards accepts every operation.
type stubShards struct{}

func (stubShards) CallLeader(_ context.Context, _ uint32, req proto.Message) (proto.Message, error) {
	if _, ok := req.(*pb.StatsRequest); ok {
		return new(pb.StatsResponse), nil
	}
	return new(pb.UpdateCursorsResponse), nil
}

// Acknowledged subscriptions survive a power loss, whether the state was flushed or is replayed from the log.
func TestG01SubscriptionsSurvivePowerLoss(t *testing.T) {
	for _, flushed := range []bool{false, true} {
		t.Run(fmt.Sprint("flushed ", flushed), func(t *testing.T) {
			fs := storagetest.New()
			r := openReplica(t, fs)
			ctx := t.Context()
			var ids []uint64
			for i := range 20 {
				info, err := r.meta.Create(ctx, &pb.CreateSubscriptionRequest{Owner: "anna", Name: fmt.Sprint(i), Address: fmt.Sprint("t-", i%4), Limits: model.Limits{MaxMessages: 7}.Encode()})
				if err != nil {
					t.Fatal(err)
				}
				ids = append(ids, info.Id)
			}
			if err := r.meta.Drop(ctx, &pb.SubscriptionRef{Id: ids[0], AnyOwner: true}); err != nil {
				t.Fatal(err)
			}
			if flushed {
				state, err := r.store.State(rpc.MetaGroup)
				if err == nil {
					err = state.Flush(ctx)
				}
				if err != nil {
					t.Fatal(err)
				}
			}
			killed := fs.Crash(0, 1) // drops everything that was not synced
			r.close()

			again := openReplica(t, killed)
			defer again.close()
			list, err := again.meta.List(ctx, &pb.ListSubscriptionsRequest{AnyOwner: true})
			if err != nil {
				t.Fatal(err)
			}
			active := 0
			for _, s := range list.Subscriptions {
				if s.State == "active" && rpc.Limits(s.Limits).MaxMessages == 7 && s.Id != ids[0] {
					active++
				}
			}
			if active != 19 {
				t.Errorf("got %d active subscriptions, want 19: %+v", active, list)
			}
			if err := again.machine.checkInvariants(); err != nil {
				t.Error(err)
			}
			if info, err := again.meta.Create(ctx, &pb.CreateSubscriptionRequest{Owner: "anna", Name: "1", Address: "t-1"}); err != nil || info.Id != ids[1] {
				t.Errorf("got %+v, %v, want subscription %d", info, err, ids[1])
			}
		})
	}
}
