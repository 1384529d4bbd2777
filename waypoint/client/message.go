package client

import (
	"bytes"
	"cmp"
	"crypto/rand"
	"encoding/json"
	"fmt"
	"maps"
	"math"
	"slices"
	"strconv"
	"sync/atomic"
	"time"

	goamqp "github.com/Azure/go-amqp"
	pool "github.com/libp2p/go-buffer-pool"

	"github.com/posthouse/posthouse/router/amqp"
)

// Message is the content of a message. All fields are optional.
type Message struct {
	// Body is sent as one data section. In a received message it holds the data sections, or a string or binary value. Other
	// AMQP values, such as a Python dict, are converted to JSON.
	Body []byte
	// Properties are the application properties, which selectors can test. The values are strings, booleans, numbers, times
	// or byte slices. A publish copies the map, but a slice in it must not change until the publish has its outcome.
	// A subscription or queue with last-value keeps only the newest message for each value of "last_value_key".
	Properties map[string]any

	// ID identifies the message. The default is unique. Within the deduplication window, an address stores only the first
	// message with a given ID and [Options.Name], and accepts later ones without storing them. So set an ID only to make a
	// repeated publish harmless, and never give one to different messages.
	ID string
	// Subject summarizes the message, for the application.
	Subject string
	// ContentType is the MIME type of Body, such as "application/json".
	ContentType string
	// Group names a message group. A queue or shared subscription gives a group's messages to one consumer, in order.
	Group string
	// Priority is from 0 to 9, as in new(9). nil means the default of 4, also in a received message. Higher priorities go first
	// in a queue or shared subscription with [Limits.PriorityDelivery].
	Priority *int
	// ReplyTo is the address for replies, and CorrelationID ties a reply to its request. [Client.Request] and
	// [Delivery.Reply] set them.
	ReplyTo       string
	CorrelationID string

	// TTL is how long a stored message may wait before it expires, from 1 ms to 49 days. 0 means no expiry.
	TTL time.Duration
	// Delay is how long the message waits before it can be delivered. It is not set in a received message.
	Delay time.Duration

	// Base, if set, supplies the parts of an AMQP message that have no field here, such as its annotations. The
	// fields above override it. Its contents must not change until the publish has its outcome. Its message-id acts like ID.
	Base *goamqp.Message
	// Verbatim, if set, is a whole encoded AMQP message, which a [Publisher] sends unchanged instead of the fields above. It needs
	// a message-id, unless [PublisherOptions.NoDeduplication] is set. The bytes must not change until the publish has its outcome.
	Verbatim []byte
}

const (
	annotationDelay = "x-opt-delivery-delay"
	defaultPriority = 4 // AMQP 3.2.1; go-amqp would send 0
	maxPriority     = 9
	// maxAMQPDuration is the longest duration that AMQP can express (2.8.6).
	maxAMQPDuration = math.MaxUint32 * time.Millisecond
)

// outgoing is a message in go-amqp's form. One allocation holds it and the sections that it points to.
type outgoing struct {
	goamqp.Message
	header     goamqp.MessageHeader
	properties goamqp.MessageProperties
	// body is the copy of Message.Body, or nil if the body belongs to Message.Base. It is pooled, because a new buffer for
	// each message lowers the rate by about 5% at 16 KiB.
	body []byte
	// verbatimBytes is the size of a message that is sent from Message.Verbatim, and otherwise 0.
	verbatimBytes int
}

// recycle returns the body to the pool. Nothing may use the message afterwards.
func (o *outgoing) recycle() { pool.Put(o.body) }

// toAMQP returns the message in go-amqp's form. It copies the body and the map of properties, so that the caller can reuse them
// while the message waits for its outcome.
func (m *Message) toAMQP(ids *messageIDs) (*outgoing, error) {
	if err := m.validate(); err != nil {
		return nil, err
	}
	if m.Verbatim != nil {
		return m.verbatimToAMQP(), nil
	}
	out := &outgoing{header: goamqp.MessageHeader{Durable: true, Priority: defaultPriority}}
	if m.Base != nil {
		out.Message = *m.Base
		out.DeliveryTag = nil // that of a received message could collide with the link's own
		out.header = *cmp.Or(m.Base.Header, &out.header)
		out.properties = *cmp.Or(m.Base.Properties, &out.properties)
	}
	out.Header = &out.header
	out.Properties = &out.properties

	if baseHasBody := out.Data != nil || out.Value != nil || out.Sequence != nil; m.Body != nil || !baseHasBody {
		out.body = pool.Get(len(m.Body))
		copy(out.body, m.Body)
		out.Data = [][]byte{out.body}
		out.Value = nil
		out.Sequence = nil
	}
	if len(m.Properties) > 0 {
		out.ApplicationProperties = maps.Clone(m.Properties)
	}
	if m.Priority != nil {
		out.Header.Priority = uint8(*m.Priority)
	}
	out.Header.TTL = cmp.Or(m.TTL, out.Header.TTL)
	if m.Delay != 0 {
		annotations := goamqp.Annotations{}
		maps.Copy(annotations, out.Annotations)
		annotations[annotationDelay] = m.Delay.Milliseconds()
		out.Annotations = annotations
	}
	m.setProperties(out.Properties, ids)
	return out, nil
}

func (m *Message) setProperties(p *goamqp.MessageProperties, ids *messageIDs) {
	set := func(field **string, value string) {
		if value != "" {
			*field = new(value)
		}
	}
	set(&p.Subject, m.Subject)
	set(&p.ContentType, m.ContentType)
	set(&p.GroupID, m.Group)
	set(&p.ReplyTo, m.ReplyTo)
	if m.CorrelationID != "" {
		p.CorrelationID = m.CorrelationID
	}
	switch {
	case m.ID != "":
		p.MessageID = m.ID
	case p.MessageID == nil:
		p.MessageID = ids.next()
	}
}

// fromAMQP returns the content of a received message, with which it shares memory.
func fromAMQP(raw *goamqp.Message) Message {
	m := Message{Body: bodyOf(raw), Properties: raw.ApplicationProperties}
	if raw.Header != nil {
		m.TTL = raw.Header.TTL
		if p := raw.Header.Priority; p != defaultPriority {
			m.Priority = new(min(int(p), maxPriority))
		}
	}
	if p := raw.Properties; p != nil {
		m.CorrelationID = idText(p.CorrelationID)
		m.Subject = textOf(p.Subject)
		m.ContentType = textOf(p.ContentType)
		m.Group = textOf(p.GroupID)
		m.ReplyTo = textOf(p.ReplyTo)
	}
	return m
}

func textOf(s *string) string {
	if s == nil {
		return ""
	}
	return *s
}

// idText returns a message-id or correlation-id (3.2.4) as text.
func idText(id any) string {
	switch id := id.(type) {
	case nil:
		return ""
	case string:
		return id
	case []byte:
		return fmt.Sprintf("%x", id)
	}
	return fmt.Sprint(id)
}

func bodyOf(raw *goamqp.Message) []byte {
	value := raw.Value
	if raw.Sequence != nil {
		value = slices.Concat(raw.Sequence...)
	}
	switch v := value.(type) {
	case nil:
		return joinSections(raw.Data)
	case []byte:
		return v
	case string:
		return []byte(v)
	}
	if text, err := json.Marshal(value); err == nil {
		return text
	}
	return fmt.Append(nil, value) // for example, a map with other keys than strings
}

// Decode decodes a message (AMQP 3.2), such as [Delivery.Encoded]. Unlike go-amqp, it never panics.
//
// go-amqp cannot represent some valid messages, such as one with a list as a map key. Decode then returns the reason, and a
// message with those parts that it can decode, and with Posthouse's annotations. The message is never nil.
func Decode(encoded []byte) (*goamqp.Message, error) {
	m, err := unmarshal(encoded)
	if err == nil {
		return m, nil
	}
	var sections amqp.Sections
	if sections.Scan(encoded) != nil {
		_, _ = sections.ScanHead(encoded) // after a further error there are no sections
	}
	// A publisher's annotations may be what go-amqp fails on, so the node's are taken apart from them.
	var head amqp.Message
	for entries := sections.Map(amqp.SectionMessageAnnotations); entries.Next(); {
		if key, _ := entries.Key().Text(); bytes.HasPrefix(key, []byte(amqp.ReservedPrefix)) {
			value, _ := entries.Value().Value()
			head.MessageAnnotations = append(head.MessageAnnotations, amqp.MapEntry{Key: amqp.Symbol(key), Value: value})
		}
	}
	annotated, _ := unmarshal(head.Append(nil))
	var decodable []byte
	for _, section := range []amqp.Section{amqp.SectionHeader, amqp.SectionProperties, amqp.SectionApplicationProperties, amqp.SectionBody} {
		if _, err := unmarshal(sections.Bytes(section)); err == nil {
			decodable = append(decodable, sections.Bytes(section)...)
		}
	}
	m, _ = unmarshal(decodable)
	m.Annotations = annotated.Annotations
	return m, err
}

// decodeShared is like Decode, but takes the data sections straight from encoded, with which they then share memory. Letting
// go-amqp decode and copy them lowers a consumer's rate by about 7% at 16 KiB.
func decodeShared(encoded []byte) (*goamqp.Message, error) {
	var sections amqp.Sections
	endsWithData := sections.Scan(encoded) == nil && sections.BodyKind() == amqp.BodyData && !sections.Has(amqp.SectionFooter)
	if !endsWithData {
		return Decode(encoded)
	}
	m, err := unmarshal(encoded[:sections.Span(amqp.SectionBody).Start])
	if err != nil {
		return Decode(encoded)
	}
	for section := range sections.Body {
		data, _ := section.Binary() // Scan has checked the type
		m.Data = append(m.Data, data)
	}
	return m, nil
}

// unmarshal decodes a message with go-amqp. The message is never nil.
func unmarshal(encoded []byte) (m *goamqp.Message, err error) {
	defer func() {
		if reason := recover(); reason != nil {
			err = fmt.Errorf("%v", reason)
		}
	}()
	m = new(goamqp.Message)
	// A large message can be nested deeply enough to overflow go-amqp's stack, from which there is no recovery.
	if len(encoded) > maxFrameSize {
		if err := amqp.CheckMessage(encoded, true); err != nil {
			return m, err
		}
	}
	return m, m.UnmarshalBinary(encoded)
}

// messageIDs makes IDs that are unique among all clients.
type messageIDs struct {
	prefix string
	last   atomic.Uint64
}

func (ids *messageIDs) init() {
	const randomChars = 16 // 80 bits; each stored message carries them
	ids.prefix = rand.Text()[:randomChars] + "-"
}

func (ids *messageIDs) next() string { return ids.prefix + strconv.FormatUint(ids.last.Add(1), 10) }
