package wire

import (
	"encoding/binary"
	"encoding/json"
	"fmt"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/amqp/selector"
	"github.com/posthouse/posthouse/router/common/auth"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/router/common/store"
)

// The protocol between an edge router and its interior router. An edge takes no part in routing: it connects to one interior
// router at a time, and reaches the rest of the network through that router.
//
// An edge has links for control messages, for packets of the waypoint (the store), and for direct (unstored) messages. It also
// attaches links on behalf of its clients:
//   - A subscription link belongs to one client, which the link's properties name.
//   - A publish link carries the messages of many clients to one address. If several users publish to the address, each further
//     user gets a separate link (LinkPrefixPublishFor).
//
// The edge numbers the published messages, so that after a failover it can resend the unacknowledged messages to any interior
// router without causing duplicates. The store keeps each message once, and direct subscribers get no second copy.

// EdgePreface is sent by an edge before the AMQP protocol header.
const EdgePreface = "PHED"

// LinkEdge names the two control links, which carry FromEdge and ToEdge.
const LinkEdge = "posthouse.edge"

// PropEdgeIncarnation is the open property that holds the edge's incarnation, which increases with each start.
const PropEdgeIncarnation amqp.Symbol = "posthouse:edge-incarnation"

// PropEdgeMemory is the open property that holds the size of the edge's message memory, in bytes.
const PropEdgeMemory amqp.Symbol = "posthouse:edge-memory"

// PropEdgeSince is the open property that holds the time at which the edge connected, in Unix microseconds by the edge's clock.
// If two interior routers both announce that the edge is attached to them, the announcement with the later time wins.
const PropEdgeSince amqp.Symbol = "posthouse:edge-since"

// PropEdgeNeedsQuorum is the open property that an edge sets if it already has a connection, and wants to switch only to a
// router with a quorum. An interior router that cannot reach a quorum refuses such an edge.
const PropEdgeNeedsQuorum amqp.Symbol = "posthouse:edge-needs-quorum"

// Name prefixes of the links that an edge attaches for its clients. An address or a number follows the prefix. The kind of a link
// is recognized by its name and not by its address, because clients choose the addresses.
const (
	LinkPrefixPublish    = "publish "
	LinkPrefixPublishFor = "publish-for " // followed by a quoted user name and the address
	LinkPrefixLarge      = "large "
	LinkPrefixSubscribe  = "subscribe "
)

// Properties of the links that an edge attaches for its clients.
const (
	// PropEdgeOwner, PropEdgeContainer and PropEdgeLink identify a subscription's client by user, container-id and link name.
	PropEdgeOwner     amqp.Symbol = "posthouse:edge-owner"
	PropEdgeContainer amqp.Symbol = "posthouse:edge-container"
	PropEdgeLink      amqp.Symbol = "posthouse:edge-link"
	// PropEdgeReattach is true if the edge attaches again, as after a failover, for a client whose own link has stayed attached.
	// If the subscription is gone, the link is then refused (store.SubscribeRequest.Reattach), unless it is non-durable and has
	// no start position.
	PropEdgeReattach amqp.Symbol = "posthouse:edge-reattach"
	PropEdgeRemote   amqp.Symbol = "posthouse:edge-remote" // the client's network address
	// PropEdgeEarlierLink lets an edge take over a subscription from another link. The value is the store's name for that link,
	// which the edge got in an attach response or a refusal (store.SubscribeRequest.EarlierLink).
	PropEdgeEarlierLink amqp.Symbol = "posthouse:edge-earlier-link"
	// PropEdgeGaps lists the gaps (reports of dropped messages) that the client has already been sent. See EncodeReportedGaps.
	PropEdgeGaps amqp.Symbol = "posthouse:edge-gaps"
	// PropEdgeSettlesFirst is the client's store.SubscribeRequest.SettlesFirst, because the edge's own link always has the settle
	// mode second. The name lacks the usual prefix, with which release 0.1.0 would refuse the link.
	PropEdgeSettlesFirst amqp.Symbol = "posthouse-edge-settles-first"
	// PropEdgeLateOutcome, in a flow frame, shows that a slow client is still making progress: it has finished a delivery that
	// was already taken back. The value is true, and the outcome itself is not sent. See store.Subscription.LateOutcome.
	PropEdgeLateOutcome amqp.Symbol = "posthouse:edge-late-outcome"
	// PropEdgeProducer is the 16-byte ID of the producer whose sequence numbers are in the link's delivery tags.
	PropEdgeProducer amqp.Symbol = "posthouse:edge-producer"
	// PropEdgeResent is the highest sequence number that the edge may have sent on an earlier link. Messages up to that number
	// may be duplicates.
	PropEdgeResent amqp.Symbol = "posthouse:edge-resent"
	// PropEdgeLarge marks a link that carries a single large message. The value, a ulong, bounds the size in bytes of the
	// message's head (the sections before the body). When memory is short, the interior router starts forwarding the message as
	// soon as the head has arrived.
	PropEdgeLarge amqp.Symbol = "posthouse:edge-large"
	// PropEdgeUnrouted is true on a publish link if the edge understands StateUnrouted. An edge of release 0.1.0 does not.
	PropEdgeUnrouted amqp.Symbol = "posthouse:edge-unrouted"
)

// AnnotationDedupKey is the delivery annotation that holds the deduplication key of a named producer's message, encoded by
// AppendDedupKey.
const AnnotationDedupKey amqp.Symbol = "x-opt-posthouse-key"

// CondLinkEnded is the error condition with which an edge reports that its client's link ended abnormally. The info
// field "event" holds the store.EndEvent.
const CondLinkEnded amqp.Symbol = "posthouse:link-ended"

// InfoBySubscriber is the key in an error's info map that marks a rejection as coming from a subscriber, and not from the store.
const InfoBySubscriber amqp.Symbol = "posthouse:by-subscriber"

// InfoOutcomeUnknown is the key in an error's info map that holds the number of messages whose outcome is unknown.
const InfoOutcomeUnknown amqp.Symbol = "outcome-unknown"

// FromEdge is a control message from an edge. Each field holds changes since the previous message.
type FromEdge struct {
	Interest map[string]bool `json:"interest,omitempty"` // whether the edge's clients receive from each address
	// Ended lists the subscriptions whose client detached earlier, and has since ended its session or connection. The key is the
	// SubscriptionID.
	Ended map[Digest]store.EndEvent `json:"ended,omitempty"`
	// Deleted lists the edge's temporary addresses that had links at other routers, and no longer exist.
	Deleted map[string]bool `json:"deleted,omitempty"`
	// Resolve asks whether the addresses in its keys are queues. A non-empty value is the user for whom to auto-create the queue.
	Resolve map[string]string `json:"resolve,omitempty"`
}

// Bounds of an encoded FromEdge, with a margin. Each of its four maps holds at most one result of Chunk, which is 500 entries and
// about 1.5 MiB after JSON escaping. A valid message thus has up to about 2,000 entries and 6 MiB.
const (
	maxFromEdgeBytes = 8 << 20
	maxFromEdgeItems = 4096
)

// DecodeFromEdge is like DecodeControl, but checks the message's size and number of items before decoding, because an edge is not
// trusted.
func DecodeFromEdge(payload []byte, c *FromEdge) error {
	if len(payload) > maxFromEdgeBytes {
		return fmt.Errorf("the control message has %d bytes, and the limit is %d", len(payload), maxFromEdgeBytes)
	}
	content, _, _, err := DecodePacket(payload)
	if err != nil {
		return err
	}
	if items := model.CountJSONItems(content); items > maxFromEdgeItems {
		return fmt.Errorf("the control message has %d items, and the limit is %d", items, maxFromEdgeItems)
	}
	return json.Unmarshal(content, c)
}

// ToEdge is a control message to an edge.
type ToEdge struct {
	// Policies is the cluster's encoded policy, or nil if unchanged. The first message always sets it.
	Policies []byte `json:"policies"`
	// Auth holds the users and permissions (an encoded auth.State), restricted to the edge's users. It is nil if unchanged or
	// unknown.
	Auth      []byte                   `json:"auth,omitempty"`
	Members   *auth.Members            `json:"members,omitempty"`   // the cluster's member list; nil if unchanged or unknown
	Addresses map[string]AddressStatus `json:"addresses,omitempty"` // the addresses that the edge publishes to
	Network   *NetworkView             `json:"network,omitempty"`
	// Linked says whether each of the edge's temporary addresses has links at other routers.
	Linked map[string]bool `json:"linked,omitempty"`
	Leave  bool            `json:"leave,omitempty"` // the interior router is stopping or drained
	// DuplicateAt names the routers to which another edge with the same name is attached.
	DuplicateAt    string        `json:"duplicate_at,omitempty"`
	PartitionedFor time.Duration `json:"partitioned_for,omitempty"` // how long the interior router has had no quorum

	// InterestAllowance limits the memory for the addresses that one user receives from at a router. It is in bytes, and 0 means
	// no limit.
	InterestAllowance int64 `json:"interest_allowance,omitempty"`

	// Queues answers FromEdge.Resolve. It also reports, unasked, the queues among the addresses that the edge's clients receive
	// from.
	Queues map[string]QueueStatus `json:"queues,omitempty"`
}

// NetworkView is what an edge knows about the interior network.
type NetworkView struct {
	Serves map[string]string `json:"serves"` // the router that serves each advertised address
	Nodes  []string          `json:"nodes"`  // the reachable routers
}

// AddressStatus tells an edge whether the store keeps or rejects the messages of an address that the edge publishes to
// (store.Admission).
type AddressStatus struct {
	Durable bool `json:"durable,omitempty"`
	// Queue means that the address is a queue. It may be out of date, because a change of Queue alone does not make the interior
	// router send a new status.
	Queue bool `json:"queue,omitempty"`
	// Refusal is an encoded amqp.Rejected if the store rejects publishes. Without Refusal, the edge would deliver a message to
	// its own subscribers although the publisher gets a rejection.
	Refusal []byte `json:"refusal,omitempty"`
}

// QueueStatus tells an edge whether an address is a queue.
type QueueStatus struct {
	Queue   bool   `json:"queue,omitempty"`   // each message goes to one receiver
	Refusal []byte `json:"refusal,omitempty"` // an encoded amqp.Rejected that says why the queue was not created
	Creator string `json:"creator,omitempty"` // the user that Refusal applies to
}

// AppendDedupKey appends the 48-byte encoding of k.
func AppendDedupKey(b []byte, k *store.DedupKey) []byte {
	b = append(append(b, k.Producer[:]...), k.ID[:]...)
	return binary.BigEndian.AppendUint64(binary.BigEndian.AppendUint64(b, k.Window.Millis), k.Window.Messages)
}

// ParseDedupKey decodes the result of AppendDedupKey.
func ParseDedupKey(b []byte) (*store.DedupKey, bool) {
	if len(b) != 48 {
		return nil, false
	}
	return &store.DedupKey{Producer: [16]byte(b), ID: [16]byte(b[16:]),
		Window: store.DedupWindow{Millis: binary.BigEndian.Uint64(b[32:]), Messages: binary.BigEndian.Uint64(b[40:])}}, true
}

// PublishTag is the content of the delivery tag of a message that an edge publishes to its interior router.
type PublishTag struct {
	Number  uint64              // the message's sequence number; see PropEdgeProducer
	Client  selector.ClientHash // identifies the publisher, for subscriptions with the no-local filter
	User    auth.UserHash
	Expects store.AddressType
	Wait    store.OutageWait
	Taken   bool // a subscriber at the edge has already received the message
}

// PublishTagSize is the size of an encoded PublishTag.
const PublishTagSize = 27

// Append appends the encoded tag.
func (t PublishTag) Append(b []byte) []byte {
	b = binary.BigEndian.AppendUint64(binary.BigEndian.AppendUint64(b, t.Number), uint64(t.Client))
	b = binary.BigEndian.AppendUint64(b, uint64(t.User))
	b = append(b, byte(t.Expects), byte(t.Wait))
	if t.Taken {
		return append(b, 1)
	}
	return append(b, 0)
}

// ParsePublishTag decodes the result of PublishTag.Append.
func ParsePublishTag(b []byte) (t PublishTag, ok bool) {
	if len(b) != PublishTagSize {
		return t, false
	}
	return PublishTag{Number: binary.BigEndian.Uint64(b), Client: selector.ClientHash(binary.BigEndian.Uint64(b[8:])),
		User: auth.UserHash(binary.BigEndian.Uint64(b[16:])), Expects: store.AddressType(b[24]),
		Wait: min(store.OutageWait(b[25]), store.WaitForRecovery), Taken: b[26] != 0}, true
}

// StateBuffered tells another node that a message is accepted, but that no subscriber has received it yet. Despite its type, it
// is not a rejection.
//
// A router slows a fast publisher by withholding a message's credit until some subscriber has received the message (see
// forward/delivery/pacing.go). The outcome accepted would make the other node return the credit. After StateBuffered, that node
// keeps withholding the credit while its own subscribers wait for the message.
var StateBuffered amqp.DeliveryState = amqp.Rejected{Error: &amqp.Error{Condition: conditionBuffered}}

const conditionBuffered amqp.Symbol = "posthouse:buffered"

// IsBuffered reports whether state is StateBuffered.
func IsBuffered(state amqp.DeliveryState) bool {
	r, ok := state.(amqp.Rejected)
	return ok && r.Error != nil && r.Error.Condition == conditionBuffered
}

// StateUnrouted tells an edge that nothing else in the network can take a durable message, and that the address is not known to
// be a topic. The edge rejects the message with ReasonUnrouted, unless its own clients show otherwise.
var StateUnrouted = amqp.Rejected{Error: &amqp.Error{Condition: "posthouse:unrouted"}}

// ReasonUnrouted is the reason in the rejection of a durable message that can reach no one.
const ReasonUnrouted = "unrouted"

// MaxPendingAttaches is how many attaches an edge may have outstanding.
const MaxPendingAttaches = 1000

// EncodeRefusal encodes err for the Refusal of an AddressStatus or a QueueStatus.
func EncodeRefusal(err *amqp.Error) []byte { return amqp.AppendState(nil, amqp.Rejected{Error: err}) }

// DecodeRefusal decodes the result of EncodeRefusal. It returns nil if b is empty or malformed.
func DecodeRefusal(b []byte) *amqp.Error {
	state, _, _ := amqp.DecodeState(b)
	rejected, _ := state.(amqp.Rejected)
	return rejected.Error
}
