package wire

import (
	"encoding/binary"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/store"
)

// The links of an edge stand for those of its clients, and say for whose. One that subscribes is one client's. One that publishes is that of all who publish to an
// address there; its messages are numbered, so that an edge that has lost its connection can send again, to any node, what it has heard nothing of: what is
// kept is kept once, and direct subscribers are not given a copy again.

// EdgePreface is what an edge's connection begins with.
const EdgePreface = "PHED"

// LinkEdge carries what an edge and the node above it tell each other, in either direction.
const LinkEdge = "posthouse.edge"

// propEdgeStart, in an edge's open, is Edge.Incarnation.
const PropEdgeIncarnation amqp.Symbol = "posthouse:edge-start"

// propEdgeSince, in an edge's open, is when it came, by its own clock in microseconds: of two nodes that have an edge below them it is below the later one.
const PropEdgeSince amqp.Symbol = "posthouse:edge-since"

// propEdgeChoice, in an edge's open, says that it has somewhere else to be: a node that is cut off from the cluster itself does not take it.
const PropEdgeNeedsQuorum amqp.Symbol = "posthouse:edge-choice"

// An edge's links are known by their names, which it makes up itself: of those that stand for its clients' they begin with one of these, and go on with an address or a number.
const (
	LinkPrefixPublish   = "publish "
	LinkPrefixLarge     = "large "
	LinkPrefixSubscribe = "subscribe "
)

// Link properties of an edge's.
const (
	PropEdgeOwner     amqp.Symbol = "posthouse:edge-owner" // whose durable subscription it is, as a client's login, container-id and link name would say
	PropEdgeContainer amqp.Symbol = "posthouse:edge-container"
	PropEdgeLink      amqp.Symbol = "posthouse:edge-link"
	PropEdgeProducer  amqp.Symbol = "posthouse:edge-producer" // whose numbers the delivery-tags are: 16 bytes
	PropEdgeResent    amqp.Symbol = "posthouse:edge-again"    // the last of them that may have been sent before
	PropEdgeLarge     amqp.Symbol = "posthouse:edge-large"    // it is for one large message
)

// AnnotationDedupKey is a delivery annotation of a message that its producer has named: Key, as appendKey writes it.
const AnnotationDedupKey amqp.Symbol = "x-opt-posthouse-key"

// CondLinkEnded is the condition of a detach that says how the client's link has ended; Info has Event.
const CondLinkEnded amqp.Symbol = "posthouse:ending"

// InfoBySubscriber is in the info of a rejection that is a subscriber's word and not the store's.
const InfoBySubscriber amqp.Symbol = "posthouse:by-subscriber"

// InfoOutcomeUnknown is in the info of the error that ends a link for that reason: how many messages it goes for.
const InfoOutcomeUnknown amqp.Symbol = "outcome-unknown"

// FromEdge is what an edge tells.
type FromEdge struct {
	Interest map[string]bool           `json:"wants,omitempty"` // what its clients receive from, or no longer
	Ended    map[Digest]store.EndEvent `json:"later,omitempty"` // sessions and connections of detached durable subscribers that have ended
	Deleted  map[string]bool           `json:"gone,omitempty"`  // temporary addresses of its own, to which there were links elsewhere
	// Resolve asks whether addresses are queues; true also asks to auto-create the queue.
	Resolve map[string]bool `json:"resolve,omitempty"`
}

// ToEdge is what it is told.
type ToEdge struct {
	Policies       []byte                   `json:"policies"`        // Store.Policies; null: as before, but the first message has them
	Addresses      map[string]AddressStatus `json:"words,omitempty"` // of the addresses that it publishes to
	Network        *NetworkView             `json:"around,omitempty"`
	Linked         map[string]bool          `json:"linked,omitempty"` // temporary addresses of its own, to which there are links elsewhere, or no longer
	Leave          bool                     `json:"leave,omitempty"`  // the node above stops
	DuplicateAt    string                   `json:"twin,omitempty"`   // another edge of this name is below these nodes
	PartitionedFor time.Duration            `json:"cut,omitempty"`    // the node above is itself cut off from the cluster, for so long

	Queues map[string]QueueStatus `json:"queues,omitempty"` // see edgequeues.go
}

// NetworkView is what an edge knows of the network.
type NetworkView struct {
	Serves map[string]string `json:"serves"` // by whom addresses are served (Network)
	Nodes  []string          `json:"nodes"`  // that can be reached
}

// AddressStatus is what an edge is to know of an address.
type AddressStatus struct {
	Durable bool   `json:"captured,omitempty"`
	Refusal []byte `json:"refusal,omitempty"` // amqp.Rejected, encoded: nobody is to have copies of what is refused anyway
}

// QueueStatus is the interior router's statement about one address.
type QueueStatus struct {
	Queue   bool   `json:"queue,omitempty"`   // each message goes to one receiver
	Refusal []byte `json:"refusal,omitempty"` // an encoded amqp.Rejected: why the queue was not created
}

func AppendDedupKey(b []byte, k *store.Key) []byte {
	b = append(append(b, k.Producer[:]...), k.ID[:]...)
	return binary.BigEndian.AppendUint64(binary.BigEndian.AppendUint64(b, k.Window.Millis), k.Window.Messages)
}

func ParseDedupKey(b []byte) (*store.Key, bool) {
	if len(b) != 48 {
		return nil, false
	}
	return &store.Key{Producer: [16]byte(b), ID: [16]byte(b[16:]), Window: store.KeyWindow{Millis: binary.BigEndian.Uint64(b[32:]), Messages: binary.BigEndian.Uint64(b[40:])}}, true
}

// AppendPublishTag appends the delivery tag of an edge's publish: its number and the address type that it expects.
func AppendPublishTag(b []byte, number uint64, expects store.AddressType) []byte {
	return append(binary.AppendUvarint(b, number), byte(expects))
}

// TagTaken ends an edge's delivery tag if a subscriber at the edge has taken the message.
const TagTaken = 1

// StateBuffered is the outcome between nodes of a message that is accepted but that no subscriber has taken.
var StateBuffered amqp.DeliveryState = amqp.Rejected{Error: &amqp.Error{Condition: conditionBuffered}}

const conditionBuffered amqp.Symbol = "posthouse:buffered"

func IsBuffered(state amqp.DeliveryState) bool {
	r, ok := state.(amqp.Rejected)
	return ok && r.Error != nil && r.Error.Condition == conditionBuffered
}

// MaxPendingAttaches is how many attaches an edge may have outstanding.
const MaxPendingAttaches = 1000
