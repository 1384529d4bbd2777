package meta

import (
	"cmp"
	"fmt"
	"slices"

	"github.com/posthouse/posthouse/raft/clustertime"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// State is a subscription's stage in its lifecycle. The values are part of the storage format.
type State uint8

// A subscription is Creating until every router knows that the publishes to its address must be stored. It is then Active, and
// finally Removing until the record is deleted. Between Active and Removing, a subscription may be Deleted, which means that an
// undelete can still make it Active again.
const (
	Creating State = 1
	Active   State = 2
	Removing State = 3
	Deleted  State = 4
)

// ended reports whether the subscription has released its name and accepts no more links.
func (s State) ended() bool { return s == Removing || s == Deleted }

func (s State) String() string {
	switch s {
	case Creating:
		return "creating"
	case Active:
		return "active"
	case Removing:
		return "removing"
	case Deleted:
		return "deleted"
	}
	return fmt.Sprintf("state-%d", uint8(s))
}

// Subscription is a durable subscription or a queue. Copies share the pointer fields and Losses, which must not be modified.
// Times are the cluster's elapsed time in milliseconds.
type Subscription struct {
	// ID is never reused. See subscriptionID.
	ID       uint64
	Identity *pb.Identity
	Address  string
	Selector string       // empty selects all messages
	Start    string       // the initial position, as a model.Start; empty for "latest"
	Terminus *pb.Terminus // from the last link that specified a lifetime; may be nil

	OperatorLimits model.Limits // set by the operator; 0 means unset
	ClientLimits   model.Limits // requested by the subscriber's links; 0 means unset
	Limits         model.Limits // in force

	// LimitsVersion is the index of the entry that last changed Limits. ShardLimitsVersion is the version that the
	// shard is known to have.
	LimitsVersion, ShardLimitsVersion uint64

	State State
	// HasInterest means that the subscription makes the routers store the publishes to its address. (An address has an "interest"
	// while any subscription does so.) That holds for every Active subscription, except for a queue that is being removed if
	// unused (isRetiring).
	//
	// Epoch is the log index at which the interest appeared or disappeared, or 0. The routers must acknowledge Epoch before the
	// creation, edit or removal continues.
	HasInterest    bool
	Epoch          uint64
	ActivatedIndex uint64 // the index of the log entry that made the subscription Active, or 0

	// Retiring marks a queue that is to be removed if the shard finds it unused, and that keeps HasInterest meanwhile. Such a
	// queue is either auto-created, or bound (fed by RabbitMQ-style exchanges). Any other queue loses HasInterest instead while
	// it is being retired; isRetiring covers both cases.
	Retiring bool

	Gen        uint64   // the generation (number) of the latest attach, or 0
	LinkRouter routerID // the router of the latest link; unset if the subscription is shared
	// DetachEvent is the last thing to have ended: the latest link, its session or its connection. DetachedAt is when that
	// happened, or 0 while a link is attached. A subscription that never had a link counts as connectionClosed, as does a shared
	// subscription whose shard reports no links.
	DetachedAt  int64
	DetachEvent detachEvent
	// FirstDetachedAt is when the link itself ended, if the later end of its session or connection has overwritten DetachedAt.
	// Otherwise it is 0.
	FirstDetachedAt int64

	CreatedAt int64
	CreatedBy string // "link", "operator" or "policy"
	Creator   string // the user whose client caused a queue's creation, and who is charged for it
	// Replaces is the ID of an older subscription that this one replaces, or 0. The older subscription keeps the name until this
	// one becomes Active, and is removed then.
	Replaces uint64
	Reason   string // why State is Removing or Deleted

	// Losses holds, for each router, an upper bound on the publishes that the router accepted during a partition without storing
	// them for this subscription. AckedLoss is how much of the total the subscriber has acknowledged.
	Losses    []routerLoss
	AckedLoss rpc.PartitionLoss

	Deletion deletion // set if Deleted

	Revision *pb.MetaRevision    // former addresses and selectors; nil until the first edit
	Pending  *pb.MetaBeginRebind // the address and selector of an unfinished edit, or nil
}

// requested returns the limits before policy defaults and caps apply. The operator's settings override the client's.
func (s *Subscription) requested() model.Limits { return s.OperatorLimits.Or(s.ClientLimits) }

// isShared reports whether several links compete for the messages. Only the shard knows these links.
func (s *Subscription) isShared() bool { return s.Identity.Queue || s.Identity.Shared }

// isReader reports whether i identifies a reader: the subscription of a single non-durable link with a start position.
func isReader(i *pb.Identity) bool { return i.Volatile && !i.Shared }

// hasExplicitName reports whether an operator or posthouse:subscription has given the name. Any other name is derived from a
// link's name, and the rules of JMS apply: closing the link asks for the subscription to end, and another address or selector
// replaces the subscription.
func hasExplicitName(i *pb.Identity) bool { return i.Name != "" && !i.NamedByLink }

// loss returns the sum of s.Losses.
func (s *Subscription) loss() (m rpc.PartitionLoss) {
	for _, g := range s.Losses {
		m.UpperBound += g.AtMost
		if !g.Known {
			m.PendingNodes++
		}
	}
	return m
}

// unackedLoss returns how many messages of s.Losses the subscriber has not acknowledged.
func (s *Subscription) unackedLoss() uint64 {
	total := s.loss().UpperBound
	return total - min(total, s.AckedLoss.UpperBound)
}

// routerID identifies one incarnation of a router.
type routerID struct {
	Router      string
	Incarnation uint64
}

// routerOf returns the router that a message names.
func routerOf(m interface {
	GetRouter() string
	GetIncarnation() uint64
}) routerID {
	return routerID{m.GetRouter(), m.GetIncarnation()}
}

func compareRouters(a, b routerID) int {
	return cmp.Or(cmp.Compare(a.Router, b.Router), cmp.Compare(a.Incarnation, b.Incarnation))
}

// routerLoss bounds the publishes that one partitioned router accepted and did not store for a subscription.
type routerLoss struct {
	routerID
	Known  bool   // the router has rejoined and made its final report
	AtMost uint64 // messages reported so far
}

// detachEvent is what ended a link. The events are ordered like the terminus expiry policies (AMQP 3.5.3).
type detachEvent uint8

// The values are part of the storage format.
const (
	linkDetached     detachEvent = 1
	sessionEnded     detachEvent = 2
	connectionClosed detachEvent = 3
	// routerLost means that the lease of the link's router has expired, so meta presumes that the link has ended. For expiry,
	// this counts as connectionClosed. If the router registers again, the link counts as attached again.
	routerLost detachEvent = 4
)

// positionBits is the number of low bits in a subscription ID that distinguish the subscriptions that one log entry creates. The
// high bits hold the entry's index.
const positionBits = 12

// maxCreatesPerEntry is how many subscriptions one entry can create.
const maxCreatesPerEntry = 1 << positionBits

// subscriptionID returns the ID of the nth subscription, counted from 0, that the entry at index creates.
func subscriptionID(index uint64, n int) uint64 { return index<<positionBits | uint64(n) }

// Name returns the subscription's name in logs, metrics and the CLI.
func (s *Subscription) Name() string { return displayName(s.Identity) }

func displayName(i *pb.Identity) string {
	if i.GetName() != "" {
		return i.GetName()
	}
	return i.GetContainerId() + "/" + i.GetLinkName()
}

// unlinkedSince returns when the latest link ended, or 0 if the link is attached.
func (s *Subscription) unlinkedSince() int64 { return cmp.Or(s.FirstDetachedAt, s.DetachedAt) }

// attachedRouter returns the router of the latest link, or the zero value if the link is known to have ended. A router whose
// lease has expired (routerLost) is still returned, because that router may still have the link.
func (s *Subscription) attachedRouter() routerID {
	if s.DetachedAt == 0 || s.DetachEvent == routerLost {
		return s.LinkRouter
	}
	return routerID{}
}

// expiresAt returns when the subscription expires if no link attaches: at the deadline of the terminus or of expires-after,
// whichever is earlier. The result is false if neither applies.
func (s *Subscription) expiresAt(timeline *clustertime.Timeline) (int64, bool) {
	// A queue never expires here. Only the shard knows a queue's links, so the shard reports an idle queue instead.
	if s.DetachedAt == 0 || s.State != Active || s.Identity.Queue {
		return 0, false
	}
	if s.Identity.Volatile {
		// A non-durable subscription ends with its last link, regardless of the terminus.
		return s.DetachedAt, true
	}
	at, expires := s.terminusDeadline(timeline)
	// A huge value, such as model.Unlimited, means never, and would overflow the deadline.
	if after := s.Limits.ExpiresAfterMS; after != 0 && after < 1<<62 {
		if byLimit := timeline.Deadline(s.unlinkedSince(), int64(after)); !expires || byLimit < at {
			return byLimit, true
		}
	}
	return at, expires
}

// terminusDeadline returns when the terminus expires, or false if the expiry timer has not started. The timer starts with the
// event that the expiry policy names, which is session-end by default (AMQP 3.5.3).
func (s *Subscription) terminusDeadline(timeline *clustertime.Timeline) (int64, bool) {
	starts := sessionEnded
	switch s.Terminus.GetExpiryPolicy() {
	case "never":
		return 0, false
	case "link-detach":
		starts = linkDetached
	case "connection-close":
		starts = connectionClosed
	}
	if s.DetachEvent < starts {
		// The event that starts the timer has not happened yet. For example, the link has ended, but not its session.
		return 0, false
	}
	return timeline.Deadline(s.DetachedAt, int64(s.Terminus.GetTimeout())*1000), true
}

// nameKey is what must be unique among an owner's subscriptions: the name, or the container-id and link name. The key includes
// the owner, so that no user can take another user's name. Queues have a separate set of names.
type nameKey struct {
	owner, name, container, link string
	queue                        bool
}

func nameKeyOf(i *pb.Identity) nameKey {
	if i.GetBound() {
		// A queue that is bound to an exchange can have a user as its owner, but shares one set of names with the ordinary
		// queues, whose owner is Operator.
		return nameKey{owner: Operator, name: i.Name, queue: true}
	}
	if i.GetName() != "" {
		return nameKey{owner: i.GetOwner(), name: i.GetName(), queue: i.GetQueue()}
	}
	return nameKey{owner: i.GetOwner(), container: i.GetContainerId(), link: i.GetLinkName()}
}

// endsWithLink reports whether the terminus of s is non-durable and expires as soon as the link detaches. The backlog need not
// outlive the link then, so softDelete does not keep s for an undelete.
func (s *Subscription) endsWithLink() bool {
	return s.Terminus.GetDurable() == 0 && s.Terminus.GetExpiryPolicy() == "link-detach" && s.Terminus.GetTimeout() == 0
}

// neverExpiring returns a copy of t, which may be nil, that is durable and never expires.
func neverExpiring(t *pb.Terminus) *pb.Terminus {
	return &pb.Terminus{Durable: 2, ExpiryPolicy: "never", Timeout: t.GetTimeout(), Capabilities: t.GetCapabilities()}
}

// deletion holds when a subscription was deleted and until when it can be restored, in elapsed time.
type deletion struct{ At, Until int64 }

// deadline returns the elapsed time at which the undelete window closes.
func (d deletion) deadline(timeline *clustertime.Timeline) int64 {
	return timeline.Deadline(d.At, d.Until-d.At)
}

// wall converts both times to Unix milliseconds.
func (d deletion) wall(timeline *clustertime.Timeline) deletion {
	at := timeline.Wall(d.At)
	return deletion{At: at, Until: at + d.Until - d.At}
}

// addresses returns the addresses and patterns that s receives. There are several if s.Address is a list.
func (s *Subscription) addresses() []string { return slices.Collect(model.Elements(s.Address)) }
