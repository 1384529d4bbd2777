package admin

import (
	"cmp"
	"context"
	"errors"
	"net/http"
	"time"

	"github.com/posthouse/posthouse/router/common/model"
)

// Policy returns the policy in force, with its version.
func (c *Client) Policy(ctx context.Context) (PolicyDocument, error) {
	return call[PolicyDocument](ctx, c, http.MethodGet, PathPolicy, nil)
}

// PolicyManifest returns a manifest that contains only the policy p, including p.Version.
func PolicyManifest(p PolicyDocument) Manifest {
	return Manifest{Sections: policySections(), Policy: p}
}

// SetPolicyRequest is the request of Client.SetPolicy.
type SetPolicyRequest struct {
	Policy PolicyDocument
	DryRun bool // report what would change, and change nothing
}

// SetPolicy replaces the whole policy, except for the broker rules. It applies a [PolicyManifest], and deletes the policy rules
// that req.Policy does not list. The call returns when the new policy is in force at every node that has a lease, which means
// that the node has recently been in contact with the cluster.
//
// If req.Policy.Version is set and a different version is in force, SetPolicy fails with [ErrConflict]. To avoid overwriting a
// concurrent change, modify the result of [Client.Policy], which includes the version.
func (c *Client) SetPolicy(ctx context.Context, req SetPolicyRequest) (PolicyChange, error) {
	for {
		result, err := c.Apply(ctx, ApplyRequest{Manifest: PolicyManifest(req.Policy), Prune: true, DryRun: req.DryRun})
		err = cmp.Or(err, result.Err())
		// A request without a version must replace whichever policy is in force, so retry such a request if it conflicted with a
		// concurrent change.
		refusal, _ := errors.AsType[*Error](err)
		hasLostRace := refusal != nil && refusal.Condition == ErrConflict.Condition
		if req.Policy.Version != "" || !hasLostRace {
			return result.Effect, err
		}
	}
}

// PolicyChange is the effect of a new policy.
type PolicyChange struct {
	Version       string             `json:"version" doc:"The version now in force."`
	DryRun        bool               `json:"dryRun,omitempty" doc:"Nothing was changed."`
	Differences   []PolicyDifference `json:"differences" doc:"The rules that differ."`
	Subscriptions []LimitsChange     `json:"subscriptions" doc:"Subscriptions whose limits change within seconds."`

	OrphanedQueues []OrphanedQueue    `json:"orphanedQueues,omitempty" doc:"Addresses that stop being queues."`
	Discarding     []string           `json:"discarding,omitempty" doc:"Patterns that begin to discard messages without a receiver."`
	Weakened       []string           `json:"weakened,omitempty" doc:"Settings that protect messages less, such as a lower retain-age."`
	DeadLetters    []DeadLetterChange `json:"deadLetters,omitempty" doc:"Pending dead letters whose destination changes."`
	Retention      []RetentionChange  `json:"retention,omitempty" doc:"Retained messages that are deleted."`
	MayPurge       []string           `json:"mayPurge,omitempty" doc:"Deleted subscriptions with a backlog, for which their owners' caps leave no room."`
	UnknownUsers   []string           `json:"unknownUsers,omitempty" doc:"Names that have caps in the policy, but are not users."`
	Warnings       []string           `json:"warnings,omitempty" doc:"Likely mistakes, such as a max-age that also expires jobs."`
}

// PolicyDifference is the change to one rule.
type PolicyDifference struct {
	Pattern  string        `json:"pattern,omitempty" doc:"The address rule's pattern. Absent for the default."`
	Change   string        `json:"change" enum:"added,removed,changed" doc:"What happens to the rule."`
	Fields   []FieldChange `json:"fields" doc:"The fields that differ."`
	UserRule bool          `json:"userRule,omitempty" doc:"The rule is for a user, not for addresses."`
	User     string        `json:"user,omitempty" doc:"That user. Absent for default-user."`
}

// FieldChange is the change to one field.
type FieldChange struct {
	Name string `json:"name" doc:"Field name, as in a manifest."`
	From string `json:"from,omitempty" doc:"The old value. Absent if it was unset."`
	To   string `json:"to,omitempty" doc:"The new value. Absent if it becomes unset."`
}

// LimitsChange is a subscription whose limits a new policy changes.
type LimitsChange struct {
	Name    string        `json:"name" doc:"Subscription name."`
	Owner   string        `json:"owner" doc:"The subscription's owner."`
	Address string        `json:"address" doc:"The subscription's address."`
	Limits  []FieldChange `json:"limits" doc:"The limits that change."`
	Lowers  string        `json:"lowers,omitempty" doc:"A human-readable description of the limits that are lowered."`
	Expires bool          `json:"expires,omitempty" doc:"It is removed at once: it has been idle for expires-after."`
	Drops   uint64        `json:"drops" doc:"Messages that are dropped at once."`
	Error   string        `json:"error,omitempty" doc:"Why the number of dropped messages is unknown."`
}

// OrphanedQueue is a queue whose address becomes a topic under a new policy. The queue's consumers are detached, and its backlog
// stays frozen until the address is a queue again or an operator deletes the queue. An empty queue is removed automatically.
type OrphanedQueue struct {
	Address   string `json:"address" doc:"The queue's address."`
	Messages  uint64 `json:"messages" doc:"Number of messages in its backlog."`
	Bytes     uint64 `json:"bytes" doc:"Size of its backlog."`
	Consumers uint64 `json:"consumers" doc:"Number of consumers that are detached."`
	Error     string `json:"error,omitempty" doc:"Why these numbers are unknown."`
}

// DeadLetterChange is a subscription with pending dead letters whose destination a new policy changes.
type DeadLetterChange struct {
	Name     string `json:"name" doc:"Subscription name."`
	Owner    string `json:"owner" doc:"The subscription's owner."`
	Address  string `json:"address" doc:"The subscription's address."`
	Messages uint64 `json:"messages" doc:"Messages that the dead-letter queue has not accepted yet."`
	From     string `json:"from" doc:"The old dead-letter address."`
	To       string `json:"to,omitempty" doc:"The new dead-letter address. If absent, the messages are dropped."`
	Expired  bool   `json:"expired,omitempty" doc:"The change affects only the expired messages among them."`
}

// ExplainRequest is the request of Client.Explain.
type ExplainRequest struct {
	Address string `json:"-" query:"address" required:"true" doc:"The address to explain, such as orders."`
}

// Explain reports which rule applies to an address, and where each effective setting comes from.
func (c *Client) Explain(ctx context.Context, req ExplainRequest) (Explanation, error) {
	return call[Explanation](ctx, c, http.MethodGet, PathExplain, req)
}

// Explanation is the effective policy of one address.
type Explanation struct {
	Address    string     `json:"address" doc:"The address."`
	Version    string     `json:"version,omitempty" doc:"Policy version. Absent if the node is partitioned."`
	StaleSince *time.Time `json:"staleSince,omitempty" doc:"Since when the node has been partitioned, using a cached policy."`

	Rule     string           `json:"rule,omitempty" doc:"The pattern of the rule that applies. Absent if none matches."`
	Shadowed []string         `json:"shadowed,omitempty" doc:"Less specific patterns that also match."`
	Fields   []ExplainedField `json:"fields" doc:"Every setting, with its source."`

	Namespace     string `json:"namespace" doc:"The leading segments of the address, which choose its shard. Empty with the depth 0."`
	NamespaceRule string `json:"namespaceRule,omitempty" doc:"The rule that sets namespace-depth, if one does."`
	Shard         uint32 `json:"shard,omitempty" doc:"The shard of the namespace. Absent if the node is partitioned."`

	Limits      *model.Limits `json:"limits,omitempty" doc:"Limits of a new subscription. Absent if the address allows none."`
	QueueLimits *model.Limits `json:"queueLimits,omitempty" doc:"Limits of the queue, if the policy makes the address one."`
}

// ExplainedField is an effective setting.
type ExplainedField struct {
	Name   string `json:"name" doc:"Field name, as in a manifest."`
	Value  string `json:"value" doc:"The effective value."`
	Source string `json:"source" enum:"rule,default,built in,broker rule,dead-letter queue" doc:"Where the value comes from."`
}

// Usage reports how near each user's subscriptions are to that user's caps. The user nearest to a cap comes first.
func (c *Client) Usage(ctx context.Context) ([]Usage, error) {
	return call[[]Usage](ctx, c, http.MethodGet, PathUsage, nil)
}

// Usage is one user's usage of the caps in the policy.
type Usage struct {
	Name          string `json:"name" doc:"User name."`
	Subscriptions uint64 `json:"subscriptions" doc:"Number of durable subscriptions and created queues."`
	MaxBytes      int64  `json:"maxBytes" doc:"The sum of their max-bytes limits, or -1 if one is unlimited."`
	Caps          Caps   `json:"caps" doc:"What the policy allows the user."`
}

// Caps holds the policy's limits on all subscriptions of one user together.
type Caps struct {
	MaxSubscriptions int64 `json:"maxSubscriptions,omitempty" doc:"Cap on subscriptions. Absent if unlimited."`
	MaxBytes         int64 `json:"maxBytes,omitempty" doc:"Cap on maxBytes. Absent if unlimited."`
}

// Differences lists the rules that differ between two policies.
func Differences(from, to *model.Policy) []PolicyDifference {
	list := []PolicyDifference{}
	for _, d := range model.Diff(from, to) {
		out := PolicyDifference{Pattern: d.Pattern, UserRule: d.IsUser, User: d.User, Change: "changed", Fields: []FieldChange{}}
		if d.Added {
			out.Change = "added"
		} else if d.Removed {
			out.Change = "removed"
		}
		for _, f := range d.Fields {
			out.Fields = append(out.Fields, FieldChange(f))
		}
		list = append(list, out)
	}
	return list
}
