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

// The protocol between an edge router and its interior router.
//
// Besides its control, packet and direct links, an edge attaches links on behalf of its clients. Each subscription link
// belongs to one client, which its properties name. Each publish link carries the messages of all clients to one
// address. Those are numbered, so that after a failover the edge can resend the unacknowledged ones to any interior
// router: the store keeps each once, and direct subscribers get no second copy.

// EdgePreface is sent by an edge before the AMQP protocol header.
const EdgePreface = "PHED"

// LinkEdge names the two control links, which carry FromEdge and ToEdge.
const LinkEdge = "posthouse.edge"

// PropEdgeIncarnation is the open property that holds the edge's incarnation, which increases with each start.
const PropEdgeIncarnation amqp.Symbol = "posthouse:edge-incarnation"

// PropEdgeMemory is the open property that holds the size of the edge's message memory, in bytes.
const PropEdgeMemory amqp.Symbol = "posthouse:edge-memory"

// PropEdgeSince is the open property that holds the connection time in Unix microseconds, by the edge's clock. If two
// interior routers claim an edge, the one with the later time is right.
const PropEdgeSince amqp.Symbol = "posthouse:edge-since"

// PropEdgeNeedsQuorum is the open property of an edge that has an alternative. A partitioned interior router refuses
// it.
const PropEdgeNeedsQuorum amqp.Symbol = "posthouse:edge-needs-quorum"

// Prefixes of the names of the links that an edge attaches for its clients. An address or a number follows. Links are
// recognized by name, because clients choose the addresses.
const (
	LinkPrefixPublish    = "publish "
	LinkPrefixPublishFor = "publish-for " // followed by a quoted user name and the address
	LinkPrefixLarge      = "large "
	LinkPrefixSubscribe  = "subscribe "
)

// Properties of those links.
const (
	// these three identify the client of a subscription: user, container-id and link name
	PropEdgeOwner     amqp.Symbol = "posthouse:edge-owner"
	PropEdgeContainer amqp.Symbol = "posthouse:edge-container"
	PropEdgeLink      amqp.Symbol = "posthouse:edge-link"
	PropEdgeReattach  amqp.Symbol = "posthouse:edge-reattach" // see store.SubscribeRequest.Reattach
	PropEdgeRemote    amqp.Symbol = "posthouse:edge-remote"   // see store.SubscribeRequest.Remote
	// in an attach response, and in the link's next attach: see store.SubscribeRequest.EarlierLink
	PropEdgeEarlierLink amqp.Symbol = "posthouse:edge-earlier-link"
	// see EncodeReportedGaps
	PropEdgeGaps amqp.Symbol = "posthouse:edge-gaps"
	// in a flow: see store.Subscription.LateOutcome
	PropEdgeLateOutcome amqp.Symbol = "posthouse:edge-late-outcome"
	// 16 bytes: the producer whose sequence numbers the delivery tags hold
	PropEdgeProducer amqp.Symbol = "posthouse:edge-producer"
	PropEdgeResent   amqp.Symbol = "posthouse:edge-resent" // the highest sequence number that may have been sent before
	// ulong: the link carries a single large message, whose sections before the body end within this many bytes
	PropEdgeLarge amqp.Symbol = "posthouse:edge-large"
)

// AnnotationDedupKey is the delivery annotation with the key of a named producer's message, encoded by AppendDedupKey.
const AnnotationDedupKey amqp.Symbol = "x-opt-posthouse-key"

// CondLinkEnded is the error condition with which an edge reports that its client's link ended abnormally. The info
// field "event" holds the store.EndEvent.
const CondLinkEnded amqp.Symbol = "posthouse:link-ended"

// InfoBySubscriber is the info field that marks a rejection as a subscriber's, and not the store's.
const InfoBySubscriber amqp.Symbol = "posthouse:by-subscriber"

// InfoOutcomeUnknown is the info field of a detach that holds the number of messages whose outcome is unknown.
const InfoOutcomeUnknown amqp.Symbol = "outcome-unknown"

// FromEdge is a control message from an edge. Each field holds changes since the previous message.
type FromEdge struct {
	Interest map[string]bool `json:"interest,omitempty"` // whether its clients receive from each address
	// detached subscriptions whose session or connection has ended, by SubscriptionID
	Ended   map[Digest]store.EndEvent `json:"ended,omitempty"`
	Deleted map[string]bool           `json:"deleted,omitempty"` // its temporary addresses that had links elsewhere, and are gone
	// Resolve asks whether addresses are queues. A value that is not empty is the user for whom to auto-create the queue.
	Resolve map[string]string `json:"resolve,omitempty"`
}

// Bounds of an encoded FromEdge. Each of its four maps holds one Chunk, which has up to 500 entries, and names that JSON can
// escape to six times MaxNameBytes.
const (
	maxFromEdgeBytes = 8 << 20
	maxFromEdgeItems = 4096
)

// DecodeFromEdge is DecodeControl for a message from an edge, which is not trusted. It checks the bounds before it decodes.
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
	// from store.Store.Policies; nil if unchanged, but always set in the first message
	Policies []byte `json:"policies"`
	// Auth is the encoded auth.State, restricted to the edge's users; nil if unchanged or unknown.
	Auth      []byte                   `json:"auth,omitempty"`
	Members   *auth.Members            `json:"members,omitempty"`   // the cluster's member list; nil if unchanged or unknown
	Addresses map[string]AddressStatus `json:"addresses,omitempty"` // the addresses that it publishes to
	Network   *NetworkView             `json:"network,omitempty"`
	Linked    map[string]bool          `json:"linked,omitempty"` // whether its temporary addresses have links elsewhere
	Leave     bool                     `json:"leave,omitempty"`  // the interior router is stopping or drained
	// the routers to which another edge of this name is attached
	DuplicateAt    string        `json:"duplicate_at,omitempty"`
	PartitionedFor time.Duration `json:"partitioned_for,omitempty"` // how long the interior router has had no quorum

	InterestAllowance int64 `json:"interest_allowance,omitempty"` // the current table.Table.InterestAllowance

	Queues map[string]QueueStatus `json:"queues,omitempty"` // responses to FromEdge.Resolve, and new queues
}

// NetworkView is what an edge knows about the interior network.
type NetworkView struct {
	Serves map[string]string `json:"serves"` // the router that serves each advertised address
	Nodes  []string          `json:"nodes"`  // the reachable routers
}

// AddressStatus is the store's admission for an address that an edge publishes to.
type AddressStatus struct {
	Durable bool `json:"durable,omitempty"`
	Queue   bool `json:"queue,omitempty"` // when the status was sent; a change causes no update
	// an encoded amqp.Rejected, so that the edge gives its own clients no copies of rejected messages
	Refusal []byte `json:"refusal,omitempty"`
}

// QueueStatus is the interior router's statement about one address.
type QueueStatus struct {
	Queue   bool   `json:"queue,omitempty"`   // each message goes to one receiver
	Refusal []byte `json:"refusal,omitempty"` // an encoded amqp.Rejected: why the queue was not created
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

// PublishTag is the content of the delivery tag of an edge's publish.
type PublishTag struct {
	Number  uint64
	Client  selector.ClientHash
	User    auth.UserHash
	Expects store.AddressType
	Wait    store.OutageWait
	Taken   bool // a subscriber at the edge has taken the message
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

// StateBuffered is the outcome between nodes of a message that is accepted but that no subscriber has taken.
var StateBuffered amqp.DeliveryState = amqp.Rejected{Error: &amqp.Error{Condition: conditionBuffered}}

const conditionBuffered amqp.Symbol = "posthouse:buffered"

// IsBuffered reports whether state is StateBuffered.
func IsBuffered(state amqp.DeliveryState) bool {
	r, ok := state.(amqp.Rejected)
	return ok && r.Error != nil && r.Error.Condition == conditionBuffered
}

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
