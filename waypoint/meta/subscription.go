package meta

import (
	"cmp"
	"fmt"

	"github.com/posthouse/posthouse/raft/clustertime"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/model"
	"github.com/posthouse/posthouse/waypoint/rpc"
)

// State says how far a subscription is. Numbers are part of the format.
type State uint8

// A subscription is Creating until every router captures its address, then Active, then Removing until nothing is left
// of it. From there is no way back; in between it may be Deleted for a while, and from there is one.
const (
	Creating State = 1
	Active   State = 2
	Removing State = 3
	Deleted  State = 4
)

// ended says whether nobody can attach any more, and the names are free.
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

// Subscription is a durable subscription as it is kept. Copies are handed out; Gaps is shared and never changed.
type Subscription struct {
	// ID is the index of the entry that made it and its place among those made by the same entry, in one number
	// (SubscriptionID): it never comes back.
	ID       uint64
	Identity *pb.Identity
	Address  string
	Selector string       // what it has of that; "": all
	Terminus *pb.Terminus // as attached last by a link that said something

	OperatorLimits model.Limits // set by the operator; 0 means unset
	ClientLimits   model.Limits // requested by the subscriber's links; 0 means unset
	Limits         model.Limits // in force

	// LimitsVersion is the index of the entry that set Limits, LimitsKept the one whose limits the shard is known to have.
	LimitsVersion, ShardLimitsVersion uint64

	State State
	// HasInterest says that it counts in the capture of its address, as every Active one does; but a kept address that is not used or not kept any more is
	// first taken out of the capture, and ends when nothing is left of it. Epoch is what routers must have confirmed before the next
	// step: that at which the capture last appeared, or vanished; 0: none.
	HasInterest    bool
	Epoch          uint64
	ActivatedIndex uint64 // index of the entry that made it Active; 0: not yet

	// Retiring marks an auto-created queue that is to be removed if its shard finds it unused. It stays Captured.
	Retiring bool

	Gen        uint64   // of the newest link; 0: none yet
	LinkRouter routerID // who has or had that link
	// DetachedAt is when the link went away (or, without one, when the subscription was made), in the entry's time; 0 while
	// there is a link. LeftBy is what ended it.
	DetachedAt  int64
	DetachEvent detachEvent
	// FirstDetachedAt is when the link went away, if Left is when its session or connection ended, later; else 0.
	FirstDetachedAt int64

	CreatedAt int64  // the entry's elapsed time
	CreatedBy string // who asked: "link" or "operator"
	Replaces  uint64 // the subscription that ends when this one becomes active; 0: none
	Reason    string // why it is Removing, or Deleted

	// Losses are the routers that were cut off when it became active. Heard is what its subscriber knows of them.
	Losses    []routerLoss
	AckedLoss rpc.PartitionLoss

	Deletion deletion // of a Deleted one
}

// requested returns the limits before policy defaults and caps apply. The operator's settings override the client's.
func (s *Subscription) requested() model.Limits { return s.OperatorLimits.Or(s.ClientLimits) }

// loss adds the gaps up.
func (s *Subscription) loss() (m rpc.PartitionLoss) {
	for _, g := range s.Losses {
		m.AtMost += g.AtMost
		if !g.Known {
			m.Unknown++
		}
	}
	return m
}

// routerID is where a link is.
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

// routerLoss says what a router that was cut off may have let through past a new subscription.
type routerLoss struct {
	routerID
	Known  bool   // the router is back and has reported
	AtMost uint64 // messages reported so far
}

// detachEvent is what ended a link, in the order of the terminus expiry policies (3.5.3).
type detachEvent uint8

// Events. Numbers are part of the format.
const (
	linkDetached     detachEvent = 1
	sessionEnded     detachEvent = 2
	connectionClosed detachEvent = 3
	routerLost       detachEvent = 4 // its connection is taken as closed, until the router is back
)

// positionBits is how much of an id is the place in the entry.
const positionBits = 12

// maxCreatesPerEntry is how many subscriptions one entry may make.
const maxCreatesPerEntry = 1 << positionBits

// subscriptionID is the id of the subscription that the entry at index has made as its n-th, from 0.
func subscriptionID(index uint64, n int) uint64 { return index<<positionBits | uint64(n) }

// creationIndex is the index of the entry that made the subscription.
func creationIndex(id uint64) uint64 { return id >> positionBits }

// Name is what log, metrics and the CLI call the subscription.
func (s *Subscription) Name() string { return displayName(s.Identity) }

func displayName(i *pb.Identity) string {
	if i.GetName() != "" {
		return i.GetName()
	}
	return i.GetContainerId() + "/" + i.GetLinkName()
}

// unlinkedSince is since when there has been no link; 0: there is one.
func (s *Subscription) unlinkedSince() int64 { return cmp.Or(s.FirstDetachedAt, s.DetachedAt) }

// attachedRouter is who has the link, or may still have it; nobody: it has left.
func (s *Subscription) attachedRouter() routerID {
	if s.DetachedAt == 0 || s.DetachEvent == routerLost {
		return s.LinkRouter
	}
	return routerID{}
}

// terminusTimeout is how long the subscription outlives its link by its terminus, in milliseconds; false: for ever.
//
// 3.5.3: the timer starts with the event that the expiry policy names, and an absent policy is session-end.
func (s *Subscription) terminusTimeout() (int64, bool) {
	if s.Terminus.GetExpiryPolicy() == "never" {
		return 0, false
	}
	return int64(s.Terminus.GetTimeout()) * 1000, true
}

// expiresAt is when the subscription ends if nobody attaches, in the entries' time: by its terminus or by its limits, whichever is first.
func (s *Subscription) expiresAt(timeline *clustertime.Timeline) (int64, bool) {
	if s.DetachedAt == 0 || s.State != Active || s.Identity.Queue { // whose links only the shard knows: it says when nobody uses it
		return 0, false
	}
	at, ends := s.terminusDeadline(timeline)
	if after := s.Limits.ExpiresAfterMS; after != 0 && after < 1<<62 {
		if byLimit := timeline.Deadline(s.unlinkedSince(), int64(after)); !ends || byLimit < at {
			return byLimit, true
		}
	}
	return at, ends
}

// terminusDeadline is when the subscription ends by its terminus.
func (s *Subscription) terminusDeadline(timeline *clustertime.Timeline) (int64, bool) {
	after, ends := s.terminusTimeout()
	if !ends {
		return 0, false
	}
	starts := sessionEnded
	switch s.Terminus.GetExpiryPolicy() {
	case "link-detach":
		starts = linkDetached
	case "connection-close":
		starts = connectionClosed
	}
	if s.DetachEvent < starts {
		return 0, false
	}
	return timeline.Deadline(s.DetachedAt, after), true
}

// nameKey is what makes a subscription's names unique: NAME, or container-id and link name. The owner is not part of it, so
// that another user with the same names is refused instead of getting a backlog of his own.
type nameKey struct {
	name, container, link string
	queue                 bool
}

func nameKeyOf(i *pb.Identity) nameKey {
	if i.GetName() != "" {
		return nameKey{name: i.GetName(), queue: i.GetQueue()}
	}
	return nameKey{container: i.GetContainerId(), link: i.GetLinkName()}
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
