package bridge

import (
	"crypto/sha256"
	"encoding/hex"
	"fmt"
	"slices"
	"strings"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/router/internal/wire"
)

// annotationTrace is the message annotation that detects loops. A bridge forwards messages in one direction between Posthouse and
// another broker, and the annotation lists the bridges that a message has crossed, separated by spaces. The name lacks
// Posthouse's reserved prefix, because a broker that is itself a Posthouse cluster would remove a reserved annotation.
//
// An entry is one letter for the kind of crossing, followed by a hash of the broker's ID, the message's address in Posthouse, the
// message-id and the body. In a loop, a bridge finds its own entry when the message comes around again. A topic may also be
// bridged in both directions. A message then goes out with the entry "c<hash>", and comes back as an echo, which the inbound
// bridge recognizes by that entry and skips.
//
// Because of the hash, an entry that an application copies to another message has no effect, and an entry cannot be forged
// without the broker's ID.
const annotationTrace amqp.Symbol = "x-opt-bridge-trace"

// Kinds of entries.
const (
	traceFromBroker = "i" // came from the broker
	traceCopied     = "c" // went to the broker from a subscription, so the address's other subscribers have a copy
	traceMoved      = "m" // went to the broker as the only copy
)

const (
	// maxTraceEntries bounds the annotation. The oldest entries are dropped.
	maxTraceEntries = 64
	// maxPasses is how many times a message may come from a broker to a queue or a single consumer. Several passes are normal,
	// because a consumer may republish the message for a retry.
	maxPasses = 8
	// hashedBytes is how many bytes of a body are hashed. A streamed message can be hashed before it is complete, because its
	// first part is larger than hashedBytes.
	hashedBytes = 64 << 10
)

// loop says why a message must not be forwarded.
type loop uint8

const (
	notLooped loop = iota
	echo           // the target has already had the message, so this copy can be discarded
	returned       // the only copy has come back to the bridge that forwarded it
)

// trace edits the messages that cross one bridge, and detects loops.
type trace struct {
	router Router
	spec   *model.Bridge
	// isRabbitMQ is set if the broker's open frame names the product RabbitMQ. The field is written before any message arrives.
	isRabbitMQ bool
}

// forward returns the message to send to the target: head followed by tail, which is a suffix of payload. payload may be only the
// first part of the message. A message that cannot be edited is returned unchanged, for the target to accept or reject.
func (t trace) forward(payload []byte) (head, tail []byte, _ loop) {
	var s amqp.Sections
	if complete, err := s.ScanHead(payload); err != nil || (!complete && s.Scan(payload) != nil) {
		return nil, payload, notLooped
	}
	crossed := strings.Fields(annotationText(&s, annotationTrace))
	wasPublishedAtRabbitMQ := t.isRabbitMQ && t.spec.Direction == model.BrokerIn && len(crossed) == 0
	entries, looped := t.next(crossed, t.hash(&s))
	if looped != notLooped {
		return nil, nil, looped
	}
	// The source has decided that the message is due, so the target must not delay it again.
	edit := amqp.Edit{DropDeliveryAnnotations: true, MessageAnnotations: []amqp.Change{
		amqp.Remove(amqp.AnnotationDeliveryDelay), amqp.Remove(amqp.AnnotationDeliveryTime), amqp.Remove(annotationTrace),
	}}
	if len(entries) > 0 {
		edit.MessageAnnotations[2] = amqp.Set(annotationTrace, strings.Join(entries, " "))
	}
	if t.spec.Direction == model.BrokerOut {
		edit.MessageAnnotations = appendPortable(edit.MessageAnnotations, &s)
	}
	if wasPublishedAtRabbitMQ {
		edit.MessageAnnotations = appendAppID(edit.MessageAnnotations, &s)
	}
	// Mark an outbound message as durable. Posthouse stores a message whatever its header says, but other brokers write only
	// durable messages to disk (3.2.1).
	if h, err := s.Header(); err == nil && !h.Durable && t.spec.Direction == model.BrokerOut {
		h.Durable = true
		edit.Header = &h
	}
	head, err := edit.AppendHead(nil, &s)
	if err != nil {
		return nil, payload, notLooped
	}
	return head, s.Tail(), notLooped
}

// hash returns the hash that this bridge uses in the trace entries of a message.
func (t trace) hash(s *amqp.Sections) string {
	address := t.spec.Rule.Address
	if model.IsPattern(address) {
		address = annotationText(s, wire.AnnotationAddress)
	}
	// Hash the decoded message-id, because a broker may re-encode the properties. If the broker also re-encodes the body, the
	// hash changes, and the loop is detected only on the next pass.
	raw, _ := s.Property(amqp.PropertyMessageID)
	id, _ := raw.Value()
	h := sha256.New()
	fmt.Fprintf(h, "%s %q %v ", t.spec.Broker.ID, address, id)
	// Find where the body starts.
	start := 0
	for x := range amqp.SectionBody {
		start = max(start, s.Span(x).End)
	}
	body := s.Payload()[start:]
	h.Write(body[:min(len(body), hashedBytes)])
	return hex.EncodeToString(h.Sum(nil)[:8])
}

// next returns the trace entries that a message has after crossing the bridge, or the reason why the message must not cross.
func (t trace) next(entries []string, hash string) ([]string, loop) {
	rule := &t.spec.Rule
	has := func(kind string) bool { return slices.Contains(entries, kind+hash) }
	kind := traceMoved
	switch in := t.spec.Direction == model.BrokerIn; {
	case in && rule.Mode == model.BrokerWaypoint:
		// In the mode waypoint, every message travels from its publisher through the broker to the consumers, so coming back is
		// normal. Remove the entry that the outbound bridge added, so that a consumer can republish the message to the same
		// address without causing a false loop.
		return slices.DeleteFunc(entries, func(e string) bool { return e == traceMoved+hash }), notLooped
	case in && has(traceCopied), rule.Subscription != "" && (has(traceCopied) || has(traceFromBroker)):
		// Either the message is coming back and the topic's subscribers have already had it, or the message is going out and the
		// broker has already had it.
		return nil, echo
	case in && has(traceFromBroker) && t.router.IsTopic(t.spec):
		// Every subscriber got the message when it first came in.
		return nil, echo
	case in && strings.Count(strings.Join(entries, " "), traceFromBroker+hash) >= maxPasses:
		// A consumer may send a message back for a retry, but this many passes indicate a loop.
		return nil, returned
	case in:
		kind = traceFromBroker
	case rule.Subscription != "":
		kind = traceCopied
	case has(traceMoved):
		// This bridge has already moved the message to the broker once. The message is the only copy, so it must not be discarded
		// as an echo.
		return nil, returned
	}
	return append(entries[max(len(entries)-maxTraceEntries+1, 0):], kind+hash), notLooped
}

func annotationText(s *amqp.Sections, key amqp.Symbol) string {
	value, _ := s.MessageAnnotation(key)
	text, _ := value.Text()
	return string(text)
}
