package admin

import (
	"context"
	"net/http"
	"time"

	"github.com/posthouse/posthouse/router/common/model"
)

// PathSubscription is the path pattern of one subscription.
const PathSubscription = PathSubscriptions + "/{name}"

// QueueOwner is the owner of every queue. The API presents a queue as a subscription that is named after its address.
const QueueOwner = model.QueueOwner

// SubscriptionRef identifies a durable subscription or a queue.
type SubscriptionRef struct {
	Name  string `json:"-" path:"name" doc:"Subscription name, CONTAINER-ID/LINK-NAME, or the address of a queue."`
	Owner string `json:"-" query:"owner" doc:"Needed only if several users have a subscription with this name."`
	ID    uint64 `json:"-" query:"id" minimum:"1" doc:"Needed only if one user has several subscriptions with this name, deleted or not."`
}

// Subscription is the state of a durable subscription or a queue. The counters satisfy Enqueued = Acknowledged + Dropped +
// Superseded + Messages.
type Subscription struct {
	ID         uint64       `json:"id" doc:"Unique in the cluster."`
	Name       string       `json:"name" doc:"Subscription name, CONTAINER-ID/LINK-NAME, or the address of a queue."`
	Owner      string       `json:"owner" doc:"The user that owns it; $operator for a queue."`
	Address    string       `json:"address" doc:"Its address, its pattern, or a sorted, comma-separated list of them."`
	Selector   string       `json:"selector,omitempty" doc:"JMS selector, after NO-LOCAL(HASH) if it excludes its own client. May be absent."`
	State      string       `json:"state" doc:"active, except while it is being created, edited or removed."`
	Namespace  string       `json:"namespace" doc:"The namespace of its address, which chooses the shard."`
	Shard      uint32       `json:"shard" doc:"The shard that stores its backlog."`
	Generation uint64       `json:"generation" doc:"Increases with each link that attaches to it."`
	Created    time.Time    `json:"created" doc:"Creation time."`
	Limits     model.Limits `json:"limits" doc:"The limits in force."`
	DiskLimit  uint64       `json:"diskLimit,omitempty" doc:"Size to which low disk space limits the backlog."`
	Warning    string       `json:"warning,omitempty" doc:"A warning, such as a limit lowered by a cap, or max-bytes above the disk size."`

	DurablePattern string `json:"durablePattern,omitempty" doc:"A durable subscription's pattern that matches this undeclared queue."`
	IdleNamesakes  uint64 `json:"idleNamesakes,omitempty" doc:"Number of idle subscriptions that differ from it only in the container ID."`

	Messages    uint64 `json:"messages" doc:"Number of messages in the backlog."`
	Bytes       uint64 `json:"bytes" doc:"Size of the backlog."`
	OldestAge   string `json:"oldestAge,omitempty" doc:"Age of the oldest message in the backlog."`
	InFlight    uint64 `json:"inFlight" doc:"Messages that are delivered and not yet acknowledged."`
	PinnedBytes uint64 `json:"pinnedBytes" doc:"Bytes on disk since the oldest unacknowledged message, plus recoverable messages."`
	LastSeq     uint64 `json:"lastSeq,omitempty" doc:"Sequence number of the newest message on its address."`

	AttachedNode  string     `json:"attachedNode,omitempty" doc:"The node that its subscriber is attached to."`
	IdleSince     *time.Time `json:"idleSince,omitempty" doc:"Since when it has had no subscriber."`
	Expires       *time.Time `json:"expires,omitempty" doc:"If its client has asked for an end: when it expires, unless a subscriber attaches."`
	Queue         bool       `json:"queue,omitempty" doc:"It is a queue, shared by all consumers of its address."`
	Creator       string     `json:"creator,omitempty" doc:"The user whose caps a queue counts against."`
	AutoCreated   bool       `json:"autoCreated,omitempty" doc:"It is a queue that a client or an operator created, not the policy."`
	Shared        bool       `json:"shared,omitempty" doc:"It is a subscription whose consumers share its messages."`
	Bound         bool       `json:"bound,omitempty" doc:"It is a queue that is bound to exchanges, and so a shared subscription."`
	ExclusiveNode string     `json:"exclusiveNode,omitempty" doc:"For an exclusive queue, the node of the connection that owns it."`
	NonDurable    bool       `json:"nonDurable,omitempty" doc:"It is shared, and is removed with its last consumer."`
	Consumers     uint64     `json:"consumers,omitempty" doc:"Number of consumers of a queue or a shared subscription."`
	ActiveNodes   []string   `json:"activeNodes,omitempty" doc:"With max-active-consumers: the nodes that have an active consumer."`
	Standby       uint64     `json:"standby,omitempty" doc:"With max-active-consumers: the number of consumers that stand by."`

	Enqueued     uint64            `json:"enqueued" doc:"Messages added: acknowledged + dropped + superseded + messages."`
	Acknowledged uint64            `json:"acknowledged" doc:"Messages acknowledged since the creation or the last seek."`
	Dropped      uint64            `json:"dropped" doc:"Messages dropped since the creation."`
	Superseded   uint64            `json:"superseded,omitempty" doc:"Messages that last-value has replaced with newer ones."`
	Causes       map[string]uint64 `json:"causes,omitempty" doc:"Dropped messages by cause."`
	Seeks        uint64            `json:"seeks,omitempty" doc:"Number of seeks. Each restarts acknowledged and superseded."`
	Unreported   uint64            `json:"unreported" doc:"Dropped messages not yet reported to the subscriber."`
	UnknownGap   string            `json:"unknownGap,omitempty" doc:"Cause of an unacknowledged gap of unknown size: recovered, restored, or the limit of a history."` //nolint:lll // a tag cannot be wrapped

	Recoverable    Amount `json:"recoverable" doc:"The dropped messages that can still be redelivered."`
	Redelivered    uint64 `json:"redelivered" doc:"Dropped messages ever redelivered."`
	DroppedFrom    uint64 `json:"droppedFrom,omitempty" doc:"Lower bound of the sequence numbers in the drop log."`
	DroppedThrough uint64 `json:"droppedThrough,omitempty" doc:"Upper bound of the sequence numbers in the drop log."`

	RecoverableLimit uint64 `json:"recoverableLimit,omitempty" doc:"Bytes that keepDroppedBytes, the quota and the disk let stay recoverable."`

	BlockedReasons []BlockedReason `json:"blockedReasons,omitempty" doc:"The effect of a reached limit, then why no messages flow."`
	Overflowing    *OverflowState  `json:"overflowing,omitempty" doc:"Present while a limit keeps new messages out."`
	Forecast       *Forecast       `json:"forecast,omitempty" doc:"Recent rates. Absent until they are measured or a limit is reached."`
	LimitDrops     *LimitDrops     `json:"limitDrops,omitempty" doc:"The messages that were dropped because of backlog limits."`
	PartitionLoss  *PartitionLoss  `json:"partitionLoss,omitempty" doc:"Messages it may have missed in a partition."`

	Reason          string     `json:"reason,omitempty" doc:"Why it was, or is being, removed."`
	Deleted         *time.Time `json:"deleted,omitempty" doc:"When it was deleted."`
	RestorableUntil *time.Time `json:"restorableUntil,omitempty" doc:"Until when it can be undeleted."`

	ExpiresOnlyIfEmpty bool `json:"expiresOnlyIfEmpty,omitempty" doc:"It is a queue that expires-after does not remove while it has messages."`

	Error string `json:"error,omitempty" doc:"Why the shard's statistics are missing. The counters are then zero."`
}

// Source returns Address for display, or "(no bindings)" for a bound queue whose last binding has been removed.
func (s *Subscription) Source() string {
	if model.IsUnbound(s.Address) {
		return "(no bindings)"
	}
	return s.Address
}

// HintCommand returns the CLI command that applies verb to s, such as "posthouse subscription resume billing --owner alice".
func (s *Subscription) HintCommand(verb string) string {
	if s.Bound { // A user may own a bound queue, but the queue's other consumers can select it only as a queue.
		return model.HintCommand(verb, s.Name, QueueOwner)
	}
	return model.HintCommand(verb, s.Name, s.Owner)
}

// Used returns the largest fraction of max-messages, max-bytes, max-age or DiskLimit that the backlog has reached. A result of 1
// means that the backlog is at a limit.
func (s *Subscription) Used() (share float64) {
	consider := func(used, bound uint64) {
		if bound > 0 {
			share = max(share, float64(used)/float64(bound))
		}
	}
	oldest, _ := time.ParseDuration(s.OldestAge)
	counted := s.Messages
	if s.Limits.Overflow != model.OverflowReject {
		counted -= min(counted, s.InFlight)
	}
	consider(counted, s.Limits.MaxMessages)
	consider(s.Bytes, s.Limits.MaxBytes)
	consider(s.Bytes, s.DiskLimit)
	consider(uint64(oldest), uint64(s.Limits.MaxAge()))
	return share
}

// OverflowState describes a subscription that has reached a limit with the overflow mode drop-newest or suspend, and therefore
// stores no new messages.
type OverflowState struct {
	Cause   string    `json:"cause" doc:"The cause under which new messages are counted as dropped."`
	Since   time.Time `json:"since" doc:"When it reached the limit."`
	Dropped uint64    `json:"dropped" doc:"Messages dropped since then."`
}

// Forecast gives the recent rates of a backlog, and the limit that the backlog will reach first if these rates continue.
type Forecast struct {
	Window      string `json:"window" doc:"The measured period: a minute, or less after a leader change."`
	In          Rate   `json:"in" doc:"Rate of publishing."`
	Out         Rate   `json:"out" doc:"Rate of settlement and expiry."`
	Limit       string `json:"limit,omitempty" doc:"The limit that the backlog has reached, or will reach first. Absent if there is none."`
	TimeToLimit string `json:"timeToLimit,omitempty" doc:"Time until that limit is reached; 0s if it has been reached."`
}

// Rate is a throughput.
type Rate struct {
	Messages float64 `json:"messages" doc:"Messages per second."`
	Bytes    float64 `json:"bytes" doc:"Bytes per second."`
}

// LimitDrops counts the messages that a subscription's backlog limits have dropped.
type LimitDrops struct {
	Messages uint64     `json:"messages" doc:"Number of messages."`
	Bytes    uint64     `json:"bytes" doc:"Their size."`
	Since    *time.Time `json:"since,omitempty" doc:"Time of the first drop."`
}

// PartitionLoss counts the messages that a subscription may have missed, because they were published at nodes that were
// partitioned when the subscription was created. These messages were never stored, so they count neither as enqueued nor as
// dropped.
type PartitionLoss struct {
	AtMost       uint64 `json:"atMost" doc:"Upper bound on the missed messages, from the nodes that have reported."`
	Unreported   uint64 `json:"unreported" doc:"The part of atMost not yet reported to the subscriber."`
	PendingNodes uint64 `json:"pendingNodes" doc:"Number of nodes that have not reported their count."`
}

// ListSubscriptionsRequest is the request of Client.Subscriptions.
type ListSubscriptionsRequest struct {
	Deleted bool   `json:"-" query:"deleted" doc:"List the deleted subscriptions that can still be undeleted, instead."`
	After   uint64 `json:"-" query:"after" doc:"List only those with a higher ID."`
}

// OwnerPageSize is the maximum number of subscriptions in one response to a user without the role monitor. [Client.Subscriptions]
// fetches all pages.
const OwnerPageSize = 500

// Subscriptions lists all durable subscriptions and queues. For a user without the role monitor, the list has only the user's own
// subscriptions, and the queues that the user may receive from.
func (c *Client) Subscriptions(ctx context.Context, req ListSubscriptionsRequest) ([]Subscription, error) {
	all := []Subscription{}
	for {
		page, err := call[[]Subscription](ctx, c, http.MethodGet, PathSubscriptions, req)
		if err != nil {
			return nil, err
		}
		all = append(all, page...)
		if len(page) != OwnerPageSize {
			return all, nil
		}
		req.After = page[len(page)-1].ID
	}
}

// Subscription returns one subscription or queue.
func (c *Client) Subscription(ctx context.Context, ref SubscriptionRef) (Subscription, error) {
	return call[Subscription](ctx, c, http.MethodGet, PathSubscription, ref)
}

// BacklogHistory returns samples of a backlog's size during the last hour.
func (c *Client) BacklogHistory(ctx context.Context, ref SubscriptionRef) ([]BacklogSample, error) {
	return call[[]BacklogSample](ctx, c, http.MethodGet, PathSubscription+"/history", ref)
}

// BacklogSample is the size of a backlog at one time.
type BacklogSample struct {
	Time time.Time `json:"time" doc:"When the sample was taken, by the clock of the node that responds."`
	Amount
}

// CreateSubscriptionRequest is the request of Client.CreateSubscription.
type CreateSubscriptionRequest struct {
	Name     string       `json:"name" doc:"The name that subscribers give in the link property posthouse:subscription."`
	Address  string       `json:"address" doc:"An address, a pattern, or a comma-separated list of them within one namespace."`
	Owner    string       `json:"owner,omitempty" doc:"The user that may attach. Required if logins are required. Default: anonymous."`
	Selector string       `json:"selector,omitempty" doc:"JMS selector. Default: every message."`
	Start    string       `json:"start,omitempty" doc:"latest (default), earliest, a sequence number, an RFC 3339 time, or -2h."`
	Limits   model.Limits `json:"limits,omitzero" doc:"Limits that override the policy's defaults."`
	Shared   bool         `json:"shared,omitempty" doc:"Let several consumers attach. Each message goes to one of them."`
}

// CreateQueueRequest is the request of Client.CreateQueue.
type CreateQueueRequest struct {
	Address string       `json:"address" doc:"The queue's address."`
	Limits  model.Limits `json:"limits,omitzero" doc:"Limits that override the policy's defaults."`
}

// CreateQueue creates a queue. If the queue already exists, CreateQueue returns the queue unchanged, or fails with [ErrConflict]
// if a limit in req differs from the queue's limit.
func (c *Client) CreateQueue(ctx context.Context, req CreateQueueRequest) (Subscription, error) {
	return call[Subscription](ctx, c, http.MethodPost, PathQueues, req)
}

// SubscriptionPreview is the effect that creating a subscription would have on other backlogs.
type SubscriptionPreview struct {
	BrokerRules []BrokerRuleChange `json:"brokerRules" doc:"The rules that fill its address, and could then make a backlog drop messages."`
}

// PreviewSubscription reports the effect that [Client.CreateSubscription] would have on other backlogs, and changes nothing. A
// successful preview does not guarantee that the creation will succeed.
func (c *Client) PreviewSubscription(ctx context.Context, req CreateSubscriptionRequest) (SubscriptionPreview, error) {
	return call[SubscriptionPreview](ctx, c, http.MethodPost, PathSubscriptions, struct {
		CreateSubscriptionRequest
		DryRun bool `json:"-" query:"dry-run"`
	}{req, true})
}

// CreateSubscription creates a durable subscription. Every matching message that is published after the call returns is stored
// for the subscription. The call is idempotent: if a subscription with the same name, address and selector exists, that
// subscription is returned. It is an [ErrConflict] if a limit in req differs from that subscription's limit.
func (c *Client) CreateSubscription(ctx context.Context, req CreateSubscriptionRequest) (Subscription, error) {
	return call[Subscription](ctx, c, http.MethodPost, PathSubscriptions, req)
}

// SetLimitsRequest is the request of Client.SetLimits and Client.PreviewLimits.
type SetLimitsRequest struct {
	SubscriptionRef
	Limits model.Limits `json:"limits,omitzero" doc:"The limits to change. The others stay as they are."`
	Reset  bool         `json:"reset,omitempty" doc:"First clear all limits that an operator set earlier. An owner clears the client's instead."`

	ClearOverflow bool `json:"clearOverflow,omitempty" doc:"Like reset, but only for the overflow mode."`
}

// SetLimits changes a subscription's limits. The new limits take effect at once, and override the limits that the subscriber
// requests. An owner without the role operator changes the subscriber's request instead. Lowering a limit can drop messages; see
// [Client.PreviewLimits].
func (c *Client) SetLimits(ctx context.Context, req SetLimitsRequest) (Subscription, error) {
	return call[Subscription](ctx, c, http.MethodPatch, PathSubscription, req)
}

// PreviewLimits reports what SetLimits would do, and changes nothing.
func (c *Client) PreviewLimits(ctx context.Context, req SetLimitsRequest) (LimitsPreview, error) {
	return call[LimitsPreview](ctx, c, http.MethodPatch, PathSubscription, struct {
		SetLimitsRequest
		DryRun bool `json:"-" query:"dry-run"`
	}{req, true})
}

// LimitsPreview is the effect that a change of limits would have.
type LimitsPreview struct {
	Name    string            `json:"name" doc:"Subscription name."`
	Before  model.Limits      `json:"before" doc:"The limits in force."`
	After   model.Limits      `json:"after" doc:"The limits after the change."`
	Expires bool              `json:"expires,omitempty" doc:"It would be removed: it has been idle for expiresAfter."`
	Drops   map[string]Amount `json:"drops" doc:"Messages that would be dropped at once, by cause."`
}

// Amount is a number of messages and their total size in bytes.
type Amount struct {
	Messages uint64 `json:"messages" doc:"Number of messages."`
	Bytes    uint64 `json:"bytes" doc:"Their size."`
}

// DeleteSubscriptionRequest is the request of Client.DeleteSubscription.
type DeleteSubscriptionRequest struct {
	SubscriptionRef
	Now    bool `json:"-" query:"now" doc:"Delete permanently. This also applies to an already deleted subscription."`
	DryRun bool `json:"-" query:"dry-run" doc:"Delete nothing. The response has restorableUntil if an undelete would be possible."`
}

// DeleteSubscription deletes a subscription, and returns the subscription's last state. Unless req.Now is set, [Client.Undelete]
// can restore the subscription until Subscription.RestorableUntil. A queue cannot be restored, so deleting a queue that has a
// backlog requires req.Now.
func (c *Client) DeleteSubscription(ctx context.Context, req DeleteSubscriptionRequest) (Subscription, error) {
	return call[Subscription](ctx, c, http.MethodDelete, PathSubscription, req)
}

// UndeleteRequest is the request of Client.Undelete.
type UndeleteRequest struct {
	SubscriptionRef
	As string `json:"as,omitempty" doc:"A new name, in case the old name is now in use."`
}

// Undelete restores a deleted subscription with its backlog. If several deleted subscriptions of one owner have the name, Undelete
// restores the latest. If they have different owners, the request must select an owner or an ID, or it fails with ErrConflict.
func (c *Client) Undelete(ctx context.Context, req UndeleteRequest) (Subscription, error) {
	return call[Subscription](ctx, c, http.MethodPost, PathSubscription+"/undelete", req)
}

// PauseRequest is the request of Client.Pause. Set at most one of Until and For. With neither, the pause lasts until
// Client.Resume is called.
type PauseRequest struct {
	SubscriptionRef
	Until *time.Time `json:"until,omitempty" doc:"End of the pause."`
	For   string     `json:"for,omitempty" doc:"Duration of the pause, such as 30m."`
}

// Pause stops deliveries from a subscription. The subscriber stays attached, and the backlog keeps growing.
func (c *Client) Pause(ctx context.Context, req PauseRequest) (Subscription, error) {
	return call[Subscription](ctx, c, http.MethodPost, PathSubscription+"/pause", req)
}

// Resume ends a pause. If a limit has suspended the subscription, Resume also makes the subscription store new messages again.
func (c *Client) Resume(ctx context.Context, ref SubscriptionRef) (Subscription, error) {
	return call[Subscription](ctx, c, http.MethodPost, PathSubscription+"/resume", ref)
}

// Diagnose explains why no messages flow to a subscriber.
func (c *Client) Diagnose(ctx context.Context, ref SubscriptionRef) (Diagnosis, error) {
	return call[Diagnosis](ctx, c, http.MethodGet, PathSubscription+"/why", ref)
}

// Diagnosis explains why no messages flow to a subscriber.
type Diagnosis struct {
	Name    string          `json:"name" doc:"Subscription name."`
	Text    string          `json:"text" doc:"The whole diagnosis in one line."`
	Reasons []BlockedReason `json:"reasons,omitempty" doc:"Most important first. Absent if messages flow and none was refused."`
	Client  *ClientInfo     `json:"client,omitempty" doc:"The attached subscriber."`
}

// ReasonRefused is the BlockedReason.Reason with which a Diagnosis reports that some publishes were refused. Messages that were
// not refused may still flow.
const ReasonRefused = "refused"

// BlockedReason is one reason why no messages flow to a subscriber, or a notice that the backlog is at a limit.
type BlockedReason struct {
	Reason string     `json:"reason" doc:"A name such as paused or consumer-busy. The why operation lists them all."`
	Text   string     `json:"text" doc:"The reason in words."`
	Seq    uint64     `json:"seq,omitempty" doc:"Sequence number of the message concerned."`
	Since  *time.Time `json:"since,omitempty" doc:"Since when the reason applies."`
	Until  *time.Time `json:"until,omitempty" doc:"End of a pause. Absent if it lasts until resumed."`

	Unmatched uint64 `json:"unmatched,omitempty" doc:"With the reason no-messages-yet, how many messages the selector has recently rejected."`
	Command   string `json:"command,omitempty" doc:"A suggested command to run."`
}

// String returns the reason in words, followed by the suggested command, if any.
func (r BlockedReason) String() string {
	if r.Command == "" {
		return r.Text
	}
	return r.Text + " (`" + r.Command + "`)"
}

// ClientInfo identifies the client that is attached to a subscription.
type ClientInfo struct {
	Connection  string `json:"connection" doc:"Connection ID."`
	ContainerID string `json:"containerId" doc:"The client's AMQP container ID."`
	User        string `json:"user" doc:"Authenticated user."`
	Remote      string `json:"remote" doc:"The client's network address."`
	Stalled     string `json:"stalled,omitempty" doc:"Why its link is stalled, as its node sees it."`
}
