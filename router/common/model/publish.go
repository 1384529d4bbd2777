package model

import "strconv"

// Digest is the first 16 bytes of a SHA-256 hash.
type Digest [16]byte

// DedupKey identifies a message across retries, whichever link and router they arrive on. A shard stores a key's
// message once within Window.
type DedupKey struct {
	Producer Digest // of the user and the producer's name
	// ID is the digest of the message-id and its type, or eight zero bytes followed by a sequence number. A producer
	// that uses sequence numbers publishes in their order, so a retry of a message that was not stored is refused once
	// a later one has been (ReasonOutOfOrder).
	ID     Digest
	Window DedupWindow
}

// DedupWindow bounds how long a DedupKey is remembered: until Millis have passed, or until its producer has published
// Messages more messages to the address.
type DedupWindow struct {
	Millis   uint64
	Messages uint64
}

// DefaultDedupWindow is long enough for a client to notice a lost connection, try several nodes, and start a file of
// 100,000 lines again.
var DefaultDedupWindow = DedupWindow{Millis: 600_000, Messages: 100_000}

// Reason classifies the refusal of a publish.
type Reason uint8

// The values are part of the storage and wire formats.
const (
	ReasonLimit        Reason = 1 // a subscription with OverflowReject is at its limit
	ReasonNoQuorum     Reason = 2
	ReasonDisk         Reason = 3
	ReasonMemory       Reason = 4
	ReasonCanceled     Reason = 5 // the router abandoned the publish before the shard had committed it
	ReasonSize         Reason = 6
	ReasonUnauthorized Reason = 7
	ReasonPartitioned  Reason = 8  // the router is partitioned and the policy is IsolatedRefuse
	ReasonStreamFull   Reason = 9  // the router's publish stream to the shard is full
	ReasonRemoved      Reason = 10 // the target queue or subscription was deleted while the message was in transit
	ReasonOutOfOrder   Reason = 11 // a retry, after a later message of its producer was stored; see DedupKey

	ReasonDeliveryLost       Reason = 12 // a transaction settles a delivery that no longer belongs to its link
	ReasonTransactionTimeout Reason = 13 // a shard has aborted the transaction because its decision took too long
	ReasonTransactionSize    Reason = 14 // a transaction alone exceeds a limit of a subscription with OverflowReject, or is too much work
	ReasonDelay              Reason = 15 // the max-age of the queue, or of every subscription, would drop the message before it is due
	ReasonDeferred           Reason = 16 // the router must send the message again in a later turn; publishers never see it
	ReasonUnwanted           Reason = 17 // no one would consume a message from a broker; only broker rules see it
	ReasonStale              Reason = 18 // the source of a forwarded message is past its Stamp, but it is no known duplicate
	ReasonOriginsFull        Reason = 19 // the shard has no room to remember a forwarded message
)

var reasonNames = [...]string{
	"", "limit", "no-quorum", "disk", "memory", "canceled", "size", "unauthorized", "isolated", "stream-full", "removed", "out-of-order",
	"delivery-lost", "transaction-timeout", "transaction-size", "delay", "deferred", "unwanted", "stale", "origins-full",
}

// String returns the name that publishers see in an error's info map.
func (r Reason) String() string {
	if int(r) < len(reasonNames) && r != 0 {
		return reasonNames[r]
	}
	return "reason-" + strconv.Itoa(int(r))
}
