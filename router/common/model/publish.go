package model

import "strconv"

// Digest is the first 16 bytes of a SHA-256 hash.
type Digest [16]byte

// DedupKey identifies a message across retries, even if a retry arrives on a different link or router. Within Window, a shard
// stores only one message for each key.
type DedupKey struct {
	Producer Digest // the digest of the user and the producer's name
	// ID is either the digest of the message-id and its type, or eight zero bytes followed by a sequence number. Messages with
	// sequence numbers must be stored in sequence order. So if a message was not stored but a later message was, a retry of the
	// earlier message is refused with ReasonOutOfOrder.
	ID     Digest
	Window DedupWindow
}

// DedupWindow bounds how long a DedupKey is remembered: until Millis milliseconds have passed, or until the producer has
// published Messages further messages to the address.
type DedupWindow struct {
	Millis   uint64
	Messages uint64
}

// DefaultDedupWindow is long enough for a client to notice a lost connection, try several nodes, and resend a file of 100,000
// lines from the start.
var DefaultDedupWindow = DedupWindow{Millis: 600_000, Messages: 100_000}

// Reason classifies the refusal of a publish.
type Reason uint8

// The values are part of the storage and wire formats.
const (
	ReasonLimit        Reason = 1 // a subscription with OverflowReject is at its limit
	ReasonNoQuorum     Reason = 2
	ReasonDisk         Reason = 3
	ReasonMemory       Reason = 4
	ReasonCanceled     Reason = 5 // the router abandoned the publish before the shard committed the message
	ReasonSize         Reason = 6
	ReasonUnauthorized Reason = 7
	ReasonPartitioned  Reason = 8  // the router is partitioned and the policy is IsolatedRefuse
	ReasonStreamFull   Reason = 9  // the router's publish stream to the shard is full
	ReasonRemoved      Reason = 10 // the target queue or subscription was deleted while the message was in transit
	ReasonOutOfOrder   Reason = 11 // a retry arrived after the producer's later message was stored; see DedupKey

	ReasonDeliveryLost       Reason = 12 // a transaction settles a delivery that its consumer's link no longer holds
	ReasonTransactionTimeout Reason = 13 // a shard aborted the transaction after waiting too long for the commit decision
	// The transaction by itself exceeds a limit of a subscription with OverflowReject, or is too much work for one commit.
	ReasonTransactionSize Reason = 14
	// The message has a delivery delay, and would exceed the max-age of the queue, or of every subscription, before it is due.
	ReasonDelay    Reason = 15
	ReasonDeferred Reason = 16 // the router must resend the message later; never reported to publishers
	ReasonUnwanted Reason = 17 // nobody would consume the message; only for broker rules and forwarding rules
	// A message that another cluster has forwarded is not a known duplicate, but its Stamp is older than what the shard has
	// already seen from that cluster. Either the message arrived late over a lost connection, or that cluster's disk was rolled
	// back or cloned.
	ReasonStale       Reason = 18
	ReasonOriginsFull Reason = 19 // the shard has no memory left to deduplicate a forwarded message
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
