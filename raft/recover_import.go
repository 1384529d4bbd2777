package raft

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/posthouse/posthouse/raft/internal/journal"
	"github.com/posthouse/posthouse/raft/internal/membership"
)

// Recover rebuilds a cluster from the data directory of one surviving node. That directory may lack some Raft groups, or another
// survivor may have a newer replica ("copy") of them. So the operator can export the groups of other stopped nodes
// (PrepareExport), and pass the exports to Recover as imports. For each group, Recover compares the directories' inventories
// (lists of their copies), and uses the newest usable copy.

// ErrGroupMissing is returned by Recover if neither the directory nor an import has a copy of a group.
var ErrGroupMissing = errors.New("there is no copy of a group")

// Import is an input to Recover: the groups that were exported from another member's directory.
type Import struct {
	Inventory Inventory // describes the exported replicas; returned by PrepareExport
	// Load durably replaces the states of the given groups in RecoveryConfig.Store with the exported states. Recover calls Load
	// at most once, with IDs in ascending order.
	Load func(ctx context.Context, groups []uint32) error
}

// PrepareExport applies the whole log of each group that has an undamaged copy in a stopped node's directory. It returns the
// directory's inventory, and the IDs of those groups in ascending order. The caller then exports the groups' states, for an
// Import on another node.
//
// cfg.Store must be opened with storage.Config.DryRun: the last log entries may be uncommitted, so applying them must not change
// the directory. The only other fields used are Machines, Progress, Logger and Fatal.
func PrepareExport(ctx context.Context, cfg RecoveryConfig) (v Inventory, groups []uint32, err error) {
	r, err := openRecovery(cfg)
	if err != nil {
		return v, nil, err
	}
	defer r.close()
	if v, err = r.node.inventory(); err != nil {
		return v, nil, err
	}
	if err := r.checkMachines(membership.Inventories{v}); err != nil {
		return v, nil, err
	}
	for _, g := range r.groups {
		if v.CurrentCopy(g.id).Usable() {
			groups = append(groups, g.id)
		}
	}
	return v, groups, r.applyLogs(ctx)
}

// checkMachines returns an error if a surviving directory has a group that is missing from RecoveryConfig.Machines.
func (r *recovery) checkMachines(survivors membership.Inventories) error {
	for _, v := range survivors {
		for id := range v.Copies {
			if r.cfg.Machines[id] == nil {
				return fmt.Errorf("the data of node %s has group %d, for which there is no state machine", v.Node(), id)
			}
		}
	}
	return nil
}

// checkCopies returns an error if the recovery would lose a whole group without the caller's consent.
func (r *recovery) checkCopies() error {
	for _, g := range r.groups {
		c := r.survivors.Choose(g.id)
		damage := replicaDamage(g.id, g.log, g.state)
		switch {
		case c.Usable() || slices.Contains(r.cfg.AllowDataLoss, g.id):
		case damage != nil:
			return damage
		default:
			// Refuse, instead of starting the group empty. Other members may still have the group's data, but after the recovery
			// they would be fenced (barred from serving), and the cluster could no longer use that data.
			return fmt.Errorf("%w: group %d was stored on %s", ErrGroupMissing, g.id, strings.Join(c.Holders, ", "))
		}
	}
	return nil
}

// importGroups replaces each group of which an import has a better copy.
func (r *recovery) importGroups(ctx context.Context) error {
	for i, source := range r.cfg.Imports {
		var ids []uint32
		for _, g := range r.groups {
			if r.survivors.Choose(g.id).Source == i+1 {
				ids = append(ids, g.id)
			}
		}
		if len(ids) == 0 {
			continue
		}
		if err := r.importFrom(ctx, source, ids); err != nil {
			return fmt.Errorf("import from node %s: %w", source.Inventory.Node(), err)
		}
	}
	return nil
}

func (r *recovery) importFrom(ctx context.Context, source Import, ids []uint32) error {
	if err := r.cfg.Store.RequireFeatureLevel(r.survivors.Roster().FeatureLevel); err != nil {
		return err
	}
	// Record the groups as absent until the import is durable. Otherwise, after a crash, a second attempt without this import
	// would mistake an emptied group for the directory's original copy.
	if err := r.recordCopies(ids, Inventory{}); err != nil {
		return err
	}
	for _, id := range ids {
		// Discard the local log, because it may have uncommitted entries that would be applied on top of the imported state.
		if err := r.cfg.Store.Log(id).Discard(); err != nil {
			return err
		}
	}
	if err := source.Load(ctx, ids); err != nil {
		return err
	}
	return r.recordCopies(ids, source.Inventory)
}

// recordCopies records in the journal that the directory holds source's copies of the given groups. An empty source records that
// the directory has no copy.
func (r *recovery) recordCopies(ids []uint32, source Inventory) error {
	return r.node.updateRecord(func(rec *journal.Record) {
		v := *rec.Inventory
		for _, id := range ids {
			v.Replaced = withEntry(v.Replaced, id, source.CurrentCopy(id))
		}
		rec.Inventory = &v
	})
}

// recordPeerRun records that the sender of s, a member of the cluster as it was before the recovery, has been running since the
// recovery. An earlier export from that member is therefore outdated, and must not be trusted if the recovery is repeated.
func recordPeerRun(rec *journal.Record, s *membership.NodeStatus) {
	if rec.Inventory != nil {
		v := *rec.Inventory
		v.Seen = withEntry(v.Seen, s.Self, s.Incarnation.Number)
		rec.Inventory = &v
	}
}
