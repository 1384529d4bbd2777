package waypoint

import (
	"cmp"
	"context"
	"fmt"
	"log/slog"
	"maps"
	"slices"
	"time"

	"github.com/posthouse/posthouse/raft"
	"github.com/posthouse/posthouse/raft/clustertime"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/storage"
	"github.com/posthouse/posthouse/waypoint/backup"
	"github.com/posthouse/posthouse/waypoint/internal/meta"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

// RecoveryConfig configures Recover.
type RecoveryConfig struct {
	// The embedded RecoveryConfig is passed to raft.Recover. Store and Fatal are required, and Recover sets Machines and Repair.
	raft.RecoveryConfig
	// Shards and Policy have the same meaning as in Config, and apply only if the data directory has no state of meta, the Raft
	// group that holds the subscriptions, the policy and the users.
	Shards uint32
	Policy model.Policy
}

// Recover is for a cluster that has lost its quorum for good, or is restored from a backup. It makes an open data directory the
// only member of a new cluster, and repairs the directory's state, as DESIGN.md describes. Recover writes only through cfg.Store,
// which must not be in use by a Waypoint. A recovery that fails or is interrupted must be repeated.
func Recover(ctx context.Context, cfg RecoveryConfig) (RecoveryReport, error) {
	cfg.Logger = cmp.Or(cfg.Logger, slog.New(slog.DiscardHandler))
	if cfg.Clock == nil {
		cfg.Clock = time.Now
	}
	state, err := openOffline(cfg.Store, cmp.Or(cfg.Shards, 3), cfg.Logger, cfg.Fatal)
	if err != nil {
		return RecoveryReport{}, err
	}
	r := &recovery{cfg: cfg, offlineState: state}
	cfg.Machines = state.machines()
	cfg.Repair = r.repair
	if err := raft.Recover(ctx, cfg.RecoveryConfig); err != nil {
		return RecoveryReport{}, err
	}
	r.report.log(cfg.Logger, r.cause())
	return r.report, nil
}

// RecoveryGroups returns the IDs of the groups that Recover would recover, in ascending order: meta and all shards, whether or
// not the directory has a replica of the group. It writes nothing.
func RecoveryGroups(cfg RecoveryConfig) ([]uint32, error) {
	state, err := openOffline(cfg.Store, cmp.Or(cfg.Shards, 3), cfg.Logger, cfg.Fatal)
	if err != nil {
		return nil, err
	}
	return slices.Sorted(maps.Keys(state.machines())), nil
}

// PrepareExport prepares a shard export, which carries a stopped member's replicas to a recovery on another node. It applies the
// replicas' Raft logs, and returns the export's header, with Header.Version unset. The caller then writes each group that the
// header lists with backup.Writer.State. cfg.Store must be opened with storage.Config.DryRun, because the ends of the logs may be
// uncommitted.
func PrepareExport(ctx context.Context, cfg RecoveryConfig) (backup.Header, error) {
	state, err := openOffline(cfg.Store, cmp.Or(cfg.Shards, 3), cfg.Logger, cfg.Fatal)
	if err != nil {
		return backup.Header{}, err
	}
	cfg.Machines = state.machines()
	inventory, groups, err := raft.PrepareExport(ctx, cfg.RecoveryConfig)
	if err != nil {
		return backup.Header{}, err
	}
	return backup.Header{
		Cluster: inventory.Cluster, Node: inventory.Node(), Created: storage.Now().UTC(), FeatureLevel: inventory.Roster.FeatureLevel,
		Shards: uint32(len(state.shards)), Formation: raft.Formation{ID: inventory.Formation},
		Export: &backup.ShardExport{Groups: groups, Inventory: inventory},
	}, nil
}

// offlineState holds the state machines of a data directory that no node is using.
type offlineState struct {
	meta   *meta.Machine
	shards []*offlineShard // in order of ID, from 1
}

func (o *offlineState) machines() map[uint32]raft.StateMachine {
	machines := map[uint32]raft.StateMachine{MetaGroup: o.meta}
	for _, s := range o.shards {
		machines[s.id] = s
	}
	return machines
}

// offlineShard is a shard's state machine, together with the timeline of the last applied entry. The timeline converts the
// timestamps of stored messages to wall-clock time.
type offlineShard struct {
	shardMachine
	id       uint32
	timeline *clustertime.Timeline
}

func (s *offlineShard) Apply(b *storage.Batch, e raft.Entry) any {
	s.timeline = e.Timeline
	return s.shardMachine.Apply(b, e)
}

// openOffline loads the state of meta, and creates a state machine for each shard. If meta is empty, the number of shards is at
// least minShards.
func openOffline(store *storage.Store, minShards uint32, log *slog.Logger, fatal func(string, error)) (*offlineState, error) {
	state, err := store.State(MetaGroup)
	if err != nil {
		return nil, fmt.Errorf("open meta: %w", err)
	}
	o := &offlineState{meta: meta.NewMachine(meta.MachineConfig{State: state, Logger: log, Fatal: fatal})}
	if err := o.meta.Restore(); err != nil {
		return nil, err
	}
	slots := o.meta.Slots()
	count := cmp.Or(slices.Max(slots[:]), minShards)
	for _, id := range store.Groups() {
		if id <= rpc.Slots {
			count = max(count, id)
		}
	}
	for id := uint32(1); id <= count; id++ {
		if state, err = store.State(id); err != nil {
			return nil, fmt.Errorf("open shard %d: %w", id, err)
		}
		machine := shard.New(shard.Config{State: state, Logger: log, Fatal: fatal})
		o.shards = append(o.shards, &offlineShard{shardMachine: shardMachine{machine}, id: id})
	}
	return o, nil
}

// recovery is the state of one call to Recover.
type recovery struct {
	*offlineState
	cfg    RecoveryConfig
	apply  func(group uint32, command []byte) (any, error)
	report RecoveryReport
}

func (r *recovery) cause() model.Cause {
	if r.cfg.Restored {
		return model.CauseRestored
	}
	return model.CauseRecovered
}

// newID returns the recovery ID. The new cluster starts its counters above this ID: message sequence numbers, stream IDs and link
// generations. Routers and clients may remember numbers from the old cluster, so the ID must exceed even the numbers in the lost
// data.
//
// The wall clock in microseconds is high enough, because no shard sustains a million messages per second. The clock also keeps
// two restores of one backup from using the same numbers. If the clock is evidently wrong, newID adds a wide margin to the last
// sequence number instead.
func (r *recovery) newID() uint64 {
	const margin = 1 << 40
	var last uint64
	for _, s := range r.shards {
		last = max(last, s.LastSeq())
	}
	if now := r.cfg.Clock().UnixMicro(); now > margin && uint64(now) > last {
		return uint64(now)
	}
	return last + margin
}

// repair implements raft.RecoveryConfig.Repair. The groups may have been recovered to different instants, so repair makes meta's
// subscriptions agree with the cursors, which are the shards' records of those subscriptions. It also aborts undecided
// transactions, and gives every cursor a gap, which tells the subscriber that messages may be missing. Repeating repair is safe,
// because each step decides from the current state.
func (r *recovery) repair(apply func(group uint32, command []byte) (any, error)) error {
	r.apply = apply
	id, cursors := r.newID(), map[uint32][]meta.Cursor{}
	for _, s := range r.shards {
		for c := range s.Cursors() {
			cursors[s.id] = append(cursors[s.id], meta.Cursor{
				Sub: c.Sub, Owner: c.Owner, Name: c.Name, Address: c.Address, Selector: c.Selector, Definition: c.Definition,
				Limits: c.Limits, Messages: c.ListedBacklog().Messages, Bytes: c.ListedBacklog().Bytes, Seeks: c.Seeks,
				Shared: c.Shared, History: c.IsHistory(), Removed: c.Status.Removed, BindingVersion: c.BindingVersion,
			})
		}
	}
	metaWasEmpty := r.meta.Epoch() == 0
	policyBefore, _ := r.meta.Policy()
	updates, repairs, err := r.meta.Recover(meta.Recovery{
		ID: id, Seed: meta.Seed{Policy: r.cfg.Policy, Shards: uint32(len(r.shards))}, Cursors: cursors, Consistent: r.cfg.Restored,
		Apply: func(command []byte) (any, error) { return apply(MetaGroup, command) },
	})
	if err != nil {
		return fmt.Errorf("meta: %w", err)
	}
	aborts, inDoubt := r.resolveTransactions()
	for _, s := range r.shards {
		last := shard.Command{EndTransaction: aborts[s.id], Recover: &shard.Recover{Id: id, Cause: uint32(r.cause())}}
		if err = r.updateCursors(s, updates[s.id]); err == nil {
			err = r.applyTo(s, &last)
		}
		if err == nil {
			err = s.Check()
		}
		if err != nil {
			return fmt.Errorf("shard %d: %w", s.id, err)
		}
	}
	return r.writeReport(repairs, policyBefore.BrokerRules, metaWasEmpty, inDoubt)
}

func (r *recovery) applyTo(s *offlineShard, c *shard.Command) error {
	if c.Empty() {
		return nil
	}
	applied, err := r.apply(s.id, c.Encode(nil))
	if err != nil {
		return err
	}
	result := applied.(*shard.Result)
	if len(result.Faults) > 0 {
		return fmt.Errorf("operation %s was skipped: %s", result.Faults[0].Op, result.Faults[0].Reason)
	}
	return result.Err
}

// cursorsPerCommand is the maximum number of cursors that updateCursors creates or changes in one command.
const cursorsPerCommand = 500

// updateCursors applies the cursor changes that meta.Machine.Recover has returned for a shard. update may be nil.
func (r *recovery) updateCursors(s *offlineShard, update *pb.UpdateCursorsRequest) error {
	if err := r.applyTo(s, &shard.Command{DeleteCursor: update.GetEnd()}); err != nil {
		return err
	}
	for starts := range slices.Chunk(update.GetStart(), cursorsPerCommand) {
		var c shard.Command
		for _, x := range starts {
			if c.CreateCursor = append(c.CreateCursor, shard.NewCursor(x)); x.Shared {
				c.Share = append(c.Share, x.Sub)
			}
		}
		if err := r.applyTo(s, &c); err != nil {
			return err
		}
	}
	for settings := range slices.Chunk(update.GetLimits(), cursorsPerCommand) {
		var c shard.Command
		for _, x := range settings {
			cur, _ := s.Cursor(x.Sub)
			if limits := rpc.Limits(x.Limits).Enforced(); limits != cur.Limits {
				c.SetLimits = append(c.SetLimits, shard.SetLimits{Sub: x.Sub, Limits: limits})
			}
			if x.Shared && !cur.Shared {
				c.Share = append(c.Share, x.Sub)
			}
			if rename := cur.RenameFor(x); rename != nil {
				c.Rename = append(c.Rename, rename)
			}
			if status := cur.Status; status.Removed != x.Removed {
				status.Removed = x.Removed
				status.Version = x.Version
				c.SetStatus = append(c.SetStatus, shard.SetStatus{Sub: x.Sub, Status: status})
			}
		}
		if err := r.applyTo(s, &c); err != nil {
			return err
		}
	}
	return nil
}

// resolveTransactions returns, by shard, the commands that abort the undecided transactions. A transaction across shards has a
// prepared part in each participating shard, and one shard, the decider, records the decision to commit. Parts without such a
// decision are aborted, and the leaders later commit the remaining parts as usual.
//
// inDoubt counts the transactions that may have taken effect in only some shards, if the shards were recovered to different
// instants:
//   - A part has no decision. The decision may have been lost, or been deleted after the other parts committed.
//   - A decision lists a shard that has no part. The part may have committed already, or may have been lost.
func (r *recovery) resolveTransactions() (aborts map[uint32][]*shard.EndTransaction, inDoubt int) {
	transactions := func(id uint32) *shard.TransactionTable {
		if id == 0 || int(id) > len(r.shards) {
			return nil
		}
		return &r.shards[id-1].Transactions
	}
	aborts, inDoubtIDs := map[uint32][]*shard.EndTransaction{}, map[shard.TransactionID]bool{}
	for _, s := range r.shards {
		for _, p := range s.Transactions.AllPrepared() {
			id := shard.TransactionIDFromProto(p.Transaction.Id)
			if decider := transactions(id.Decider); decider == nil || !decider.Committed(id) {
				aborts[s.id] = append(aborts[s.id], &shard.EndTransaction{Action: pb.ShardEndTransaction_ABORT, Id: p.Transaction.Id})
				inDoubtIDs[id] = true
			}
		}
		for _, d := range s.Transactions.Decisions() {
			id := shard.TransactionIDFromProto(d.Id)
			for _, participant := range d.Participants {
				if t := transactions(participant); t != nil {
					if _, prepared := t.Prepared(id); !prepared {
						inDoubtIDs[id] = true
					}
				}
			}
		}
	}
	return aborts, len(inDoubtIDs)
}
