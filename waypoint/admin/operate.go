package admin

import (
	"encoding/json"
	"time"
)

// BlockedReason is a reason why nothing flows to a subscriber, or from its publishers.
type BlockedReason struct {
	// Reason is one of few names, the same as in metrics: paused, poison, empty, no-link, no-credit, unconfirmed, out-of-order, parked, too-large,
	// slow-reader, refuses, dead-letters, no-majority.
	Reason string     `json:"reason"`
	Text   string     `json:"text"`
	Seq    uint64     `json:"seq,omitempty"` // the message that it is about
	Since  *time.Time `json:"since,omitempty"`
	Until  *time.Time `json:"until,omitempty"` // of paused: none, until somebody resumes it
}

// PauseRequest is the body of `/pause`. With neither it lasts until `/resume`.
type PauseRequest struct {
	Until *time.Time `json:"until,omitempty"`
	For   string     `json:"for,omitempty"` // "30m"
}

// UndeleteRequest is the body of `/undelete`.
type UndeleteRequest struct {
	As string `json:"as,omitempty"` // its new name; none: the one that it had, if that is free
}

// Diagnosis answers `/why`.
type Diagnosis struct {
	Name    string          `json:"name"`
	Text    string          `json:"text"`          // all in one line
	Reasons []BlockedReason `json:"why,omitempty"` // none: something flows
	Client  *ClientInfo     `json:"client,omitempty"`
}

// ClientInfo is who has a subscription's link.
type ClientInfo struct {
	Connection  string `json:"connection"` // its id
	ContainerID string `json:"containerId"`
	User        string `json:"user"`
	Remote      string `json:"remote"`
	Stalled     string `json:"stalled,omitempty"` // why nothing moves on its link, as its node sees it
}

// Messages is a part of a backlog.
type Messages struct {
	Messages []Message `json:"messages"`
	Next     uint64    `json:"next,omitempty"` // `at` of the next part; none: it is the last
}

// Message is a message of a backlog. Nobody has taken it by looking.
type Message struct {
	Seq        uint64          `json:"seq"`
	Stored     time.Time       `json:"kept"`
	Expires    *time.Time      `json:"expires,omitempty"`
	Size       uint64          `json:"size"`
	State      string          `json:"state"`            // waiting, in-flight, parked, moving, unsure
	Since      *time.Time      `json:"since,omitempty"`  // in-flight: when it was delivered
	Failures   uint32          `json:"failed,omitempty"` // deliveries
	Message    json.RawMessage `json:"message"`          // by its sections; what is long is cut
	Text       string          `json:"text"`             // the same as one line
	DeadLetter *DeadLetter     `json:"deadLetter,omitempty"`
}

// DeadLetterQueue is an address where dead letters go, by the policy.
type DeadLetterQueue struct {
	Address string `json:"address"`
	// Subscription has them: it is the operator's, and shared by all who receive from the address. None: there has been no dead letter yet.
	Subscription *Subscription `json:"subscription,omitempty"`
}

// DeadLetter says where a message comes from that a subscription has given up, and why.
type DeadLetter struct {
	Reason       string    `json:"reason"`          // rejected, max-deliveries, expired
	Error        string    `json:"error,omitempty"` // what its subscriber said when it rejected it
	Address      string    `json:"address"`
	Subscription string    `json:"subscription"`
	Owner        string    `json:"owner"`
	Shard        uint32    `json:"shard"`
	Seq          uint64    `json:"seq"` // its position there
	Deliveries   uint32    `json:"deliveries"`
	Time         time.Time `json:"time"`
}

// RequeueRequest is the body of `/requeue`.
type RequeueRequest struct {
	At           uint64 `json:"at,omitempty"`           // position to begin at
	Through      uint64 `json:"through,omitempty"`      // ... and to end at
	Count        int    `json:"count,omitempty"`        // at most; 100 if it is missing, or more
	Subscription string `json:"subscription,omitempty"` // only what this one has given up
	To           string `json:"to,omitempty"`           // publish them to this address instead, to all
}

// RequeueResult answers `/requeue`.
type RequeueResult struct {
	Requeued uint64           `json:"requeued"`
	Busy     uint64           `json:"busy,omitempty"` // somebody is receiving them
	Failed   []RequeueFailure `json:"failed,omitempty"`
	Next     uint64           `json:"next,omitempty"` // `at` of the next part; none: it is the last
}

// RequeueFailure is a message that stays, and why.
type RequeueFailure struct {
	Seq   uint64 `json:"seq"`
	Error string `json:"error"`
}

// DropResult answers what gives up messages on an operator's word.
type DropResult struct {
	Name     string `json:"name"`
	Messages uint64 `json:"messages"`       // given up by this request
	NotFound bool   `json:"gone,omitempty"` // the message was no longer, or never, of the backlog

	// DryRun: nothing has been given up, and Messages is what would be, with its Bytes and what of it the subscriber has.
	DryRun   bool   `json:"dryRun,omitempty"`
	Bytes    uint64 `json:"bytes,omitempty"`
	InFlight uint64 `json:"inFlight,omitempty"`
}

// EventsAddress is where every node publishes what happens to subscriptions, as an Event in JSON. Anybody may subscribe to it, durably too.
const EventsAddress = "$events.subscription"

// Event is something that has happened to a subscription. A message has it as its body, and the first three fields as application properties, too.
type Event struct {
	Event        string    `json:"event"` // limit-reached, limit-left, given-up, created, removed, restored
	Subscription string    `json:"subscription"`
	Address      string    `json:"address"`
	ID           uint64    `json:"id"`
	Owner        string    `json:"owner"`
	Shard        uint32    `json:"shard"`
	Node         string    `json:"node"` // who tells it
	Time         time.Time `json:"time"`

	Limit string `json:"limit,omitempty"` // limit-reached, limit-left: which one is nearest
	Max   uint64 `json:"max,omitempty"`   // ... what it is: messages, bytes, or seconds
	Used  uint64 `json:"used,omitempty"`  // ... and how much of it is used; not of max-age
	// Overflow, of limit-reached, says what happens now: drop-oldest, drop-newest, suspend, reject. It has nothing to do with max-age.
	Overflow string `json:"overflow,omitempty"`

	Messages     uint64            `json:"messages,omitempty"` // given-up: since the last such event
	Causes       map[string]uint64 `json:"causes,omitempty"`   // ... by cause
	TotalDropped uint64            `json:"givenUp,omitempty"`  // ... and ever

	By     string     `json:"by,omitempty"`     // created: link, operator or policy
	Reason string     `json:"reason,omitempty"` // removed
	Until  *time.Time `json:"until,omitempty"`  // removed: until when it can come back
}
