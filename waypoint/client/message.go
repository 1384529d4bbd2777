package client

import (
	"bytes"
	"cmp"
	"crypto/rand"
	"encoding/json"
	"fmt"
	"maps"
	"math"
	"reflect"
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
	// Body is the payload, which is sent as one AMQP data section. In a received message, Body holds the concatenated data
	// sections, or the bytes of a string or binary value. Other AMQP values, such as a Python dict, are converted to JSON.
	Body []byte
	// Properties are the application properties, which selectors can test. The values are strings, booleans, numbers, times or
	// byte slices. A publish copies the map but not the slices, so do not change a slice until the message has its outcome.
	//
	// A subscription or queue with [Limits.LastValue] keeps only the newest message for each value of the property
	// "last_value_key".
	Properties map[string]any

	// ID identifies the message. The default is a unique ID. The cluster accepts a message but does not store it if the same ID was
	// stored at the address within the deduplication window ([DedupWindow]), and one of these holds:
	//   - Both clients have set the same [Options.Name]. Such clients must never give the same ID to different messages.
	//   - The message is a retry: this client's last publish of the ID to the address ended with [ErrOutcomeUnknown].
	ID string
	// Subject is a summary of the message, for use by the application.
	Subject string
	// ContentType is the MIME type of Body, such as "application/json".
	ContentType string
	// Group names a message group. A queue or shared subscription delivers all messages of a group to one consumer, in order.
	Group string
	// Priority ranges from 0 to 9; write new(9), for example. nil means the default of 4, also in a received message. A queue or
	// shared subscription with [Limits.PriorityDelivery] delivers higher priorities first.
	Priority *int
	// ReplyTo is the address for replies, and CorrelationID matches a reply to its request. [Client.Request] and [Delivery.Reply]
	// set these fields.
	ReplyTo       string
	CorrelationID string

	// TTL is the time to live of a stored message, from 1 ms to 49 days. 0 means no expiry.
	TTL time.Duration
	// Delay postpones the delivery of the message. It is not set in a received message.
	Delay time.Duration

	// Base, if set, supplies the parts of an AMQP message that have no field here, such as annotations. The fields above override
	// Base, and a message-id in Base acts like ID. Do not change the contents of Base until the message has its outcome.
	Base *goamqp.Message
	// Verbatim, if set, is a complete encoded AMQP message, which a [Publisher] sends unchanged instead of the fields above. The
	// encoded message needs a message-id, unless [PublisherOptions.NoDeduplication] is set. Do not change the bytes until the
	// message has its outcome.
	Verbatim []byte
}

const (
	annotationDelay = "x-opt-delivery-delay"
	defaultPriority = 4 // AMQP 3.2.1; set explicitly, because go-amqp would otherwise send 0
	maxPriority     = 9
	// maxAMQPDuration is the longest duration that AMQP can express (AMQP 2.8.6), about 49 days.
	maxAMQPDuration = math.MaxUint32 * time.Millisecond
)

// outgoing is a message in go-amqp's form. The header and properties sections are part of the struct, to save allocations.
type outgoing struct {
	goamqp.Message
	header     goamqp.MessageHeader
	properties goamqp.MessageProperties
	// body is the copy of Message.Body, or nil if the body belongs to Message.Base. The buffer is pooled, because allocating a
	// buffer for each message lowers the throughput by about 5% at 16 KiB.
	body []byte
	// verbatim is the encoding of a message that is sent from Message.Verbatim, and otherwise nil.
	verbatim []byte
	// chosenID identifies the message-id, if the application has chosen it (chosenIDText).
	chosenID string
}

// recycle puts the body's buffer back into the pool. Nothing may use the message afterwards.
func (o *outgoing) recycle() { pool.Put(o.body) }

// toAMQP returns the message in go-amqp's form. It copies Body and the Properties map, so that the caller can reuse both while
// the message is in flight.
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
		out.DeliveryTag = nil // Base may be a received message, whose delivery tag could collide with the tags of the sending link.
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
	m.setProperties(out.Properties)
	if out.chosenID = chosenIDText(out.Properties.MessageID); out.chosenID == "" {
		out.Properties.MessageID = ids.next()
	}
	return out, nil
}

func (m *Message) setProperties(p *goamqp.MessageProperties) {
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
	if m.ID != "" {
		p.MessageID = m.ID
	}
}

// chosenIDText returns a message-id with its type, as a node compares them, or "" if id is nil.
func chosenIDText(id any) string {
	if id == nil {
		return ""
	}
	return reflect.TypeOf(id).String() + " " + idText(id)
}

// fromAMQP returns the content of a received message. The result shares memory with raw.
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

// idText returns a message-id or correlation-id (AMQP 3.2.4) as text.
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
	return fmt.Append(nil, value) // JSON cannot express the value, such as a map whose keys are not strings
}

// Decode decodes a message (AMQP 3.2), such as [Delivery.Encoded]. Unlike go-amqp, it never panics.
//
// go-amqp cannot represent some valid messages, such as a message with a list as a map key. Decode then returns both an error and
// a partial message, which has the decodable sections and Posthouse's own annotations. The returned message is never nil.
func Decode(encoded []byte) (*goamqp.Message, error) {
	m, err := unmarshal(encoded)
	if err == nil {
		return m, nil
	}
	var sections amqp.Sections
	if sections.Scan(encoded) != nil {
		// The body may be malformed, so index only the sections before the body. If that fails too, sections is empty.
		_, _ = sections.ScanHead(encoded)
	}
	// Rescue the node's annotations. They share a section with the publisher's annotations, which go-amqp may be unable to
	// decode. So copy them into a message of their own, and decode that message.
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

// decodeShared is like Decode, but the body of the result may alias the input. Copying the body, as go-amqp does, would lower a
// consumer's throughput by about 7% with messages of 16 KiB.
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
	return m, m.UnmarshalBinary(encoded)
}

// messageIDs generates message IDs that are unique among all clients: a random prefix, followed by a counter.
type messageIDs struct {
	prefix string
	last   atomic.Uint64
}

func (ids *messageIDs) init() {
	const randomChars = 16 // 80 bits; kept short because every stored message carries the prefix
	ids.prefix = rand.Text()[:randomChars] + "-"
}

func (ids *messageIDs) next() string { return ids.prefix + strconv.FormatUint(ids.last.Add(1), 10) }
