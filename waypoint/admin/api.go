// Package admin is the admin API as JSON: what `/v1` answers and takes. The server, the command line and the tests
// share these types; API.md beside this file is the page for everybody else.
//
// Times are RFC 3339, durations are text as in the configuration ("30s", "7d"), sizes are bytes.
package admin

import "time"

// Paths of the API.
const (
	PathNode          = "/v1/node"
	PathCluster       = "/v1/cluster"
	PathSubscriptions = "/v1/subscriptions"
	PathDeadLetters   = "/v1/dead-letters"
	PathNetwork       = "/v1/network"
	PathNetworkPaths  = "/v1/network/paths"
	PathNetworkTrace  = "/v1/network/trace"
	PathTraffic       = "/v1/network/traffic"
	PathHealth        = "/healthz"
	PathReady         = "/readyz"
	PathMetrics       = "/metrics"
	PathAMQP          = "/amqp" // AMQP 1.0 over WebSocket
)

// Node is the node that was asked.
type Node struct {
	Name        string    `json:"name"`
	Cluster     string    `json:"cluster"`
	Version     string    `json:"version"`
	Started     time.Time `json:"started"`
	AMQP        string    `json:"amqp"`
	Formed      bool      `json:"formed"`          // it is part of a cluster
	Upstream    string    `json:"above,omitempty"` // the node that it is below, of an edge
	Partitioned bool      `json:"isolated"`        // it has no live lease: durable subscriptions made now may miss what it lets through
	// StaleSince is since when it has none, or, of an edge, no node above it that has one: the policies of then stay in force, whatever the cluster has changed. Missing: it knows of every change.
	StaleSince *time.Time `json:"unconfirmed,omitempty"`
	Ready      bool       `json:"ready"` // it takes publishers and subscribers, durable ones too, and has caught up since its start
	Reasons    []string   `json:"reasons,omitempty"`
}

// Cluster is all nodes and groups, as the node that was asked sees them.
type Cluster struct {
	ID     string   `json:"id"`
	Node   string   `json:"node"`
	Nodes  []Member `json:"nodes"`
	Groups []Group  `json:"groups"`
}

// Member is a configured node.
type Member struct {
	Name        string `json:"name"`
	Raft        string `json:"raft,omitempty"`
	Router      string `json:"router,omitempty"`
	Connected   bool   `json:"connected"` // its router can be reached
	Live        bool   `json:"live"`      // its replicas have been heard lately
	FreeDisk    int64  `json:"freeDisk"`
	Disk        string `json:"disk,omitempty"` // ok, warn (publishers are told), low (they have less credit) or full (durable publishes are refused)
	LeaderCount int    `json:"leads"`          // groups that it leads
	// FeatureLevel is the newest format of commands and records that the node understands. It is omitted unless Live.
	FeatureLevel uint32 `json:"featureLevel,omitempty"`
}

// Group is a Raft group: `meta` or a shard.
type Group struct {
	ID       uint32    `json:"id"`
	Name     string    `json:"name"`
	Leader   string    `json:"leader,omitempty"` // empty: none is known
	Term     uint64    `json:"term"`
	Applied  uint64    `json:"applied"` // on the node that was asked
	Commit   uint64    `json:"commit"`
	LogBytes int64     `json:"logBytes"`
	Replicas []Replica `json:"replicas"`
}

// Replica is a member of a group.
type Replica struct {
	Node    string `json:"node"`
	Voter   bool   `json:"voter"`
	Live    bool   `json:"live"`
	Applied uint64 `json:"applied"`
	Lag     uint64 `json:"lag"` // entries behind the leader's last
}

// What a request says to take a limit away. An answer leaves it out.
const (
	NoLimit     = -1
	NoLimitText = "none"
)

// Limits bound a backlog, and what becomes of its deliveries. Zero and empty fields of a request leave what is in force.
type Limits struct {
	MaxMessages int64  `json:"maxMessages,omitempty"`
	MaxBytes    int64  `json:"maxBytes,omitempty"`
	MaxAge      string `json:"maxAge,omitempty"`
	MaxInFlight int64  `json:"maxInFlight,omitempty"`
	Overflow    string `json:"overflow,omitempty"` // drop-oldest, drop-newest, suspend, reject

	MaxDeliveries int64  `json:"maxDeliveries,omitempty"` // failed ones, after which a message is given up
	AckTimeout    string `json:"ackTimeout,omitempty"`    // for which a delivery may be unsettled before it is taken back and sent again
	ExpiresAfter  string `json:"expiresAfter,omitempty"`  // without a link, after which the subscription is removed
}

// Subscription is a durable subscription.
type Subscription struct {
	ID             uint64            `json:"id"`
	Name           string            `json:"name"` // what the CLI calls it: NAME, or container-id/link-name
	Owner          string            `json:"owner"`
	Address        string            `json:"address"`
	Selector       string            `json:"selector,omitempty"` // what it holds of that; none: all
	State          string            `json:"state"`
	Shard          uint32            `json:"shard"`
	Generation     uint64            `json:"generation"`
	Created        time.Time         `json:"created"`
	Limits         Limits            `json:"limits"`
	Messages       uint64            `json:"messages"` // backlog
	Bytes          uint64            `json:"bytes"`
	OldestAge      string            `json:"oldestAge,omitempty"`
	InFlight       uint64            `json:"inFlight"`
	AttachedNode   string            `json:"attached,omitempty"` // node of its link
	Queue          bool              `json:"kept,omitempty"`     // it is a queue: all receivers on its address share it
	Consumers      uint64            `json:"links,omitempty"`    // how many these are
	BlockedReasons []BlockedReason   `json:"why,omitempty"`      // why nothing flows; none: something does
	Enqueued       uint64            `json:"captured"`
	Acknowledged   uint64            `json:"confirmed"`
	Dropped        uint64            `json:"givenUp"`
	Causes         map[string]uint64 `json:"causes,omitempty"` // given up, by cause
	Unreported     uint64            `json:"unheard"`          // given up and not yet heard of by the subscriber
	PinnedBytes    uint64            `json:"pinned"`           // bytes on disk that only it needs
	Head           uint64            `json:"head,omitempty"`   // position of its address's last message
	Overflowing    *OverflowState    `json:"cutOff,omitempty"`
	DetachedSince  *time.Time        `json:"left,omitempty"`    // since when nobody is attached
	Forecast       *Forecast         `json:"outlook,omitempty"` // missing while it is not known yet
	LimitDrops     *LimitDrops       `json:"lost,omitempty"`    // to limits
	PartitionLoss  *PartitionLoss    `json:"isolated,omitempty"`
	Reason         string            `json:"reason,omitempty"` // why it was, or is being, removed
	// AutoCreated reports that it is a queue that a client created by using it.
	AutoCreated bool `json:"autoCreated,omitempty"`
	// When a deleted one was removed, and until when it can come back.
	Deleted      *time.Time `json:"deleted,omitempty"`
	DeletedUntil *time.Time `json:"deletedUntil,omitempty"`
	Error        string     `json:"error,omitempty"` // why the figures above, but for Isolated, are missing
}

// OverflowState says that a subscription has come to its limit and holds nothing of what is published since, by its overflow (drop-newest, suspend).
type OverflowState struct {
	Cause   string    `json:"cause"`
	Since   time.Time `json:"since"`
	Dropped uint64    `json:"missed"` // messages, a part of GivenUp
}

// PartitionLoss is what nodes that were cut off when a subscription was made may have let past it: a gap that is no part of
// Captured and GivenUp, since it was never captured.
type PartitionLoss struct {
	AtMost       uint64 `json:"atMost"`  // messages, by what these nodes have reported
	Unreported   uint64 `json:"unheard"` // of these, not yet heard of by the subscriber
	PendingNodes uint64 `json:"unknown"` // nodes that have not reported yet
}

// CreateSubscriptionRequest creates a subscription (POST) or changes one (PATCH, Limits only).
type CreateSubscriptionRequest struct {
	Name     string `json:"name,omitempty"`
	Owner    string `json:"owner,omitempty"`
	Address  string `json:"address,omitempty"`
	Selector string `json:"selector,omitempty"`
	Limits   Limits `json:"limits"`
	Reset    bool   `json:"reset,omitempty"` // PATCH only: first clear the limits that the operator set earlier
}

// Error is the body of every answer that is not 2xx.
type Error struct {
	Condition string `json:"condition"` // AMQP error condition
	Message   string `json:"message"`
}

func (e *Error) Error() string { return e.Message }
