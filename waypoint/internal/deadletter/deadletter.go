// Package deadletter adds, reads and removes the message annotation that marks a dead letter. A dead letter is a message that was
// moved from a subscription to a dead-letter queue, for example because the message was rejected, reached max-deliveries or
// expired.
package deadletter

import (
	"errors"
	"fmt"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
)

// Annotation is the key of the message annotation (AMQP 3.2.3). Its value is a map with the fields of an Origin.
const Annotation amqp.Symbol = "x-opt-posthouse-dead-letter"

// Origin describes where a dead letter comes from and why it was dropped.
type Origin struct {
	Reason       string // "rejected", "max-deliveries", "expired", "max-age" or "operator"
	Error        string // the error of the subscriber's rejection or of the last failed delivery, if any
	Address      string // the address that the message was published to
	Shard        uint32 // the shard of that address
	Sequence     uint64 // the message's sequence number in that shard
	Subscription string // the name of the subscription that dropped the message
	Owner        string // the subscription's owner
	ID           uint64 // the subscription's ID
	Deliveries   uint32 // the number of failed deliveries
	Time         time.Time
	TTL          uint32    // the original header.ttl in milliseconds; 0 if there was none
	ExpiryTime   time.Time // the original absolute-expiry-time; zero if there was none
}

// ErrNotDeadLetter is returned for a message that does not have the annotation.
var ErrNotDeadLetter = errors.New("the message is not a dead letter")

// Wrap turns an encoded message into a dead letter. It applies the given changes to the message annotations, and then adds
// Annotation. A prefix of the message is enough, if it has all sections before the AMQP body.
//
// To avoid a copy, Wrap returns the dead letter in two parts. head is b with the rewritten sections appended. body is the
// unchanged remainder, which aliases message, and can include more sections than the AMQP body.
//
// A dead letter must not expire or be delayed, either in the cluster or in a client. So Wrap moves the ttl and the
// absolute-expiry-time into the annotation, and removes any delivery delay.
func Wrap(b, message []byte, changes []amqp.Change, origin Origin) (head, body []byte, err error) {
	s, h, err := scan(message)
	if err != nil {
		return nil, nil, err
	}
	// Rewrite the header only to remove a ttl, and never add a header to a message that has none. An added header would remain if
	// the dead letter is moved back to its subscription, where the larger message might not fit.
	var edit amqp.Edit
	if h.TTL.Set {
		origin.TTL = h.TTL.Value
		h.TTL = amqp.DefaultHeader().TTL
		edit.Header = &h
	}
	expiry, _ := s.Property(amqp.PropertyAbsoluteExpiryTime) // malformed properties are left unchanged
	at, expires := expiry.Timestamp()
	expires = expires && at > 0 // some clients send 0 to mean no expiry
	if expires {
		origin.ExpiryTime = time.UnixMilli(at).UTC()
	}
	edit.MessageAnnotations = append(changes, amqp.Set(Annotation, origin.encode()),
		amqp.Remove(amqp.AnnotationDeliveryTime), amqp.Remove(amqp.AnnotationDeliveryDelay))
	if head, err = edit.AppendHead(b, s); err != nil || !expires {
		return head, s.Tail(), err
	}
	// The expiry time is in the properties section, so that section changes and becomes part of head too.
	return withExpiryTime(head, s, nil)
}

// withExpiryTime appends the properties section of s to b, with absolute-expiry-time set to at, and returns the result as head. A
// nil at removes the field. body is the part of the message that follows the properties section.
func withExpiryTime(b []byte, s *amqp.Sections, at amqp.Raw) (head, body []byte, err error) {
	head, err = s.AppendPropertiesWith(b, amqp.PropertyAbsoluteExpiryTime, at)
	return head, s.Tail()[len(s.Bytes(amqp.SectionProperties)):], err
}

// Unwrap reverses Wrap: it removes the annotation and restores the ttl. The absolute-expiry-time is restored only if it is still
// in the future, because the message would otherwise expire again at once. Like Wrap, Unwrap returns the message in two parts.
func Unwrap(b, message []byte, now time.Time) (origin Origin, head, body []byte, err error) {
	s, h, err := scan(message)
	if err != nil {
		return origin, nil, nil, err
	}
	if origin, err = readOrigin(s); err != nil {
		return origin, nil, nil, err
	}
	edit := amqp.Edit{MessageAnnotations: []amqp.Change{amqp.Remove(Annotation)}}
	if origin.TTL > 0 {
		h.TTL.Set = true
		h.TTL.Value = origin.TTL
		edit.Header = &h
	}
	if head, err = edit.AppendHead(b, s); err != nil || !origin.ExpiryTime.After(now) {
		return origin, head, s.Tail(), err
	}
	head, body, err = withExpiryTime(head, s, amqp.AppendValue(nil, origin.ExpiryTime))
	return origin, head, body, err
}

// Read returns the origin of an encoded dead letter, or ErrNotDeadLetter if the message lacks the annotation. Only the sections
// before the AMQP body are needed.
func Read(message []byte) (Origin, error) {
	s, _, err := scan(message)
	if err != nil {
		return Origin{}, err
	}
	return readOrigin(s)
}

func scan(message []byte) (*amqp.Sections, amqp.Header, error) {
	s := new(amqp.Sections)
	if _, err := s.ScanHead(message); err != nil {
		return nil, amqp.Header{}, err
	}
	h, err := s.Header()
	return s, h, err
}

func readOrigin(s *amqp.Sections) (origin Origin, err error) {
	v, err := s.MessageAnnotation(Annotation)
	if err != nil {
		return origin, err
	}
	if v == nil {
		return origin, ErrNotDeadLetter
	}
	if err = origin.decode(v); err != nil {
		err = fmt.Errorf("annotation %s: %w", Annotation, err)
	}
	return origin, err
}

func (origin *Origin) encode() amqp.Map {
	m := amqp.Map{
		{Key: "reason", Value: origin.Reason}, {Key: "address", Value: origin.Address},
		{Key: "shard", Value: origin.Shard}, {Key: "sequence", Value: origin.Sequence},
		{Key: "subscription", Value: origin.Subscription}, {Key: "owner", Value: origin.Owner}, {Key: "subscription-id", Value: origin.ID},
		{Key: "deliveries", Value: origin.Deliveries}, {Key: "time", Value: origin.Time},
	}
	if origin.Error != "" {
		m = append(m, amqp.MapEntry{Key: "error", Value: origin.Error})
	}
	if origin.TTL > 0 {
		m = append(m, amqp.MapEntry{Key: "ttl", Value: origin.TTL})
	}
	if !origin.ExpiryTime.IsZero() {
		m = append(m, amqp.MapEntry{Key: "absolute-expiry-time", Value: origin.ExpiryTime})
	}
	return m
}

func (origin *Origin) decode(v amqp.Raw) error {
	value, err := v.Value()
	if err != nil {
		return err
	}
	m, ok := value.(amqp.Map)
	if !ok {
		return errors.New("the value is not a map")
	}
	for _, e := range m {
		switch e.Key {
		case "reason":
			origin.Reason, ok = e.Value.(string)
		case "error":
			origin.Error, ok = e.Value.(string)
		case "address":
			origin.Address, ok = e.Value.(string)
		case "shard":
			origin.Shard, ok = e.Value.(uint32)
		case "sequence":
			origin.Sequence, ok = e.Value.(uint64)
		case "subscription":
			origin.Subscription, ok = e.Value.(string)
		case "owner":
			origin.Owner, ok = e.Value.(string)
		case "subscription-id":
			origin.ID, ok = e.Value.(uint64)
		case "deliveries":
			origin.Deliveries, ok = e.Value.(uint32)
		case "time":
			origin.Time, ok = e.Value.(time.Time)
		case "ttl":
			origin.TTL, ok = e.Value.(uint32)
		case "absolute-expiry-time":
			origin.ExpiryTime, ok = e.Value.(time.Time)
		default:
			ok = true // ignore keys that a later version has added
		}
		if !ok {
			return fmt.Errorf("key %v has a value of the wrong type", e.Key)
		}
	}
	return nil
}
