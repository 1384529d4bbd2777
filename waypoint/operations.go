package waypoint

import (
	"context"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/waypoint/admin"
	"github.com/posthouse/posthouse/waypoint/internal/meta"
	"github.com/posthouse/posthouse/waypoint/internal/operations"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// Admin implements the admin API's operations on subscriptions, messages, the policy, users, brokers and backups. The methods
// take and return the types of package admin, and are documented at the matching methods of [admin.Client].
//
// Calls to leaders are retried across leader changes until the context is done. Every error is an *admin.Error. Admin is safe for
// concurrent use.
type Admin = operations.Admin

// OwnerView offers what a user may do with its own subscriptions and queues without any role. Admin.OwnedBy returns an OwnerView.
type OwnerView = operations.OwnerView

// NodeView gives Admin the information that only the routers have.
type NodeView = operations.NodeView

// Backup is a snapshot of the whole cluster at one instant, taken by Admin.Backup. The snapshot pins disk space, so the caller
// must call Backup.Send promptly.
type Backup = operations.Backup

// NewAdmin returns the admin operations of w.
func NewAdmin(w *Waypoint, nodes NodeView) *Admin { return operations.New(w.operationsConfig(), nodes) }

// NewQueueAdmin returns the operations with which the clients of w's router manage queues.
func NewQueueAdmin(w *Waypoint, nodes NodeView) store.QueueAdmin {
	return operations.NewQueueAdmin(w.operationsConfig(), nodes)
}

func (w *Waypoint) operationsConfig() operations.Config {
	cfg := operations.Config{
		Node:           w.cfg.Network.Node(),
		Incarnation:    w.cfg.Incarnation,
		Leaders:        rpc.LeaderCaller{Hub: w.hub, FailIfStopped: true, OutlastCancel: true},
		Guard:          w.cfg.Guard,
		Logger:         w.cfg.Logger,
		UndeleteWindow: w.cfg.UndeleteWindow,
	}
	if w.client != nil {
		cfg.BrokerRules = w.client.EachBrokerRule
	}
	if w.meta != nil {
		cfg.Member = &operations.Member{
			Store: w.cfg.Store, Raft: w.cfg.Raft, Meta: w.meta.machine, Backups: w.backups, Volume: w.volume, MaxDedupMessages: w.dedupMessages(),
		}
		for _, s := range w.shards {
			cfg.Member.Shards = append(cfg.Member.Shards, s.machine)
		}
	}
	return cfg
}

// createFirstAdmin makes Config.FirstAdmin an administrator, unless the cluster already has an administrator.
func (w *Waypoint) createFirstAdmin(ctx context.Context) {
	operations.CreateFirstAdmin(ctx, w.operationsConfig(), w.cfg.FirstAdmin, w.cfg.FirstAdminPassword)
}

// publishEvent passes an event from one of this node's leaders to Config.Events.
func (w *Waypoint) publishEvent(e rpc.Event) {
	if w.cfg.Events != nil {
		w.cfg.Events(operations.EventView(e, w.cfg.Network.Node()))
	}
}

// Brokers returns the brokers and broker rules that this member knows, without the rules' running state
// (BrokerRuleStatus.Bridges).
func (w *Waypoint) Brokers() admin.BrokerList {
	return operations.KnownBrokers(w.cfg.Guard, w.client.EachBrokerRule)
}

// CheckPolicy returns an error if p is invalid or too large. A cluster may still refuse a valid policy that conflicts with the
// cluster's subscriptions.
func CheckPolicy(p *model.Policy) error { return meta.CheckPolicy(p) }

// Summary implements raft.Summarizer. It returns the shard's counts for the header of a backup.
func (m shardMachine) Summary() []byte { return operations.SummarizeShard(m.Machine) }
