package message

import (
	"github.com/cespare/xxhash/v2"

	"github.com/posthouse/posthouse/raft/clustertime"
	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

// Delays and delivery times are capped at these values, so that deadlines cannot overflow.
const (
	maxDelay        = 100 * 365 * 24 * 3600 * 1000 // milliseconds
	maxDeliveryTime = 3 * maxDelay                 // Unix milliseconds, in the year 2269
)

// Head holds the fields that are copied from a message's payload into its record (the metadata that is stored separately), so
// that dispatch and the retention limits need not read the payload.
type Head struct {
	Expiry   shard.Expiry
	Delay    shard.Delay
	Group    uint64
	Priority shard.Priority
	ValueKey model.Digest
}

// ParseHead extracts the Head of an encoded message that is published to address. Malformed values are ignored.
func ParseHead(address string, payload []byte, clock clustertime.Clock) Head {
	var s amqp.Sections
	if _, err := s.ScanHead(payload); err != nil {
		return Head{}
	}
	header, err := s.Header()
	if err != nil {
		header = amqp.DefaultHeader()
	}
	return Head{
		Expiry: expiryOf(&s, header), Delay: delayOf(&s, clock), Group: groupOf(&s), Priority: shard.PriorityOf(header.Priority),
		ValueKey: hashKey(address, keyOf(&s)),
	}
}

// expiryOf returns a message's ttl (AMQP 3.2.1) and absolute-expiry-time (3.2.4). A ttl of 0 means "none", as it does to JMS and
// most clients.
func expiryOf(s *amqp.Sections, h amqp.Header) (expiry shard.Expiry) {
	if h.TTL.Set {
		expiry.TTL = h.TTL.Value
	}
	expiry.Until = s.ExpiryTime()
	return expiry
}

// delayOf returns a message's delivery delay. A delivery time in the past is ignored.
func delayOf(s *amqp.Sections, clock clustertime.Clock) shard.Delay {
	d, _ := s.Delay() // the router has already rejected an invalid delay
	if d.Until != 0 && d.Until > clustertime.WallNow(clock) {
		return shard.Delay{Until: min(d.Until, maxDeliveryTime)}
	}
	return shard.Delay{Millis: min(d.Millis, maxDelay)}
}

// groupOf returns the hash of a message's group-id, or 0 if the message is in no group. The hash is stored, so the hash function
// must never change.
func groupOf(s *amqp.Sections) uint64 {
	raw, _ := s.Property(amqp.PropertyGroupID)
	id, _ := raw.Text()
	if len(id) == 0 {
		return 0
	}
	if appID, _ := s.MessageAnnotation(amqp.AnnotationAppID); appID.Is(string(id)) {
		return 0 // This is not a message group. RabbitMQ converts a publisher's app_id to a group-id, and the annotation marks that case.
	}
	return max(xxhash.Sum64(id), 1)
}
