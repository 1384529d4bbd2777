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

// annotationTrace is the message annotation that lists the bridges that a message has crossed, separated by spaces. Its
// name is not a reserved one, because it must survive a broker that is itself a Posthouse cluster.
//
// An entry is a kind, followed by a hash of the broker's ID, the message's address in Posthouse, its message-id and its body.
// A bridge in a loop finds its own entry the second time. A topic may also be bridged both ways: its messages are then
// forwarded once, and their echoes are skipped. An entry that an application copies to another message has no effect, and
// one cannot be forged without the broker's ID.
const annotationTrace amqp.Symbol = "x-opt-bridge-trace"

// Kinds of entries.
const (
	traceFromBroker = "i" // came from the broker
	traceCopied     = "c" // went to the broker from a subscription, so the address's other subscribers have it
	traceMoved      = "m" // went to the broker as the only copy
)

const (
	// maxTraceEntries bounds the annotation. The oldest entries are dropped.
	maxTraceEntries = 64
	// maxPasses is how often a message may come from a broker to a queue or a single consumer, which may send it back to retry.
	maxPasses = 8
	// hashedBytes is how much of a body is hashed. It is less than the first part of a streamed message.
	hashedBytes = 64 << 10
)

// loop says why a message must not be forwarded.
type loop uint8

const (
	notLooped loop = iota
	echo           // the target has had the message, which can be discarded
	returned       // the only copy has come back to the bridge that forwarded it
)

// trace edits the messages of one bridge.
type trace struct {
	router Router
	spec   *model.Bridge
	// isRabbitMQ is set when the broker has introduced itself as RabbitMQ, before any message arrives.
	isRabbitMQ bool
}

// forward returns a message as the target must get it: head followed by tail, which is a suffix of payload. payload may be
// only the first part of the message. A message that cannot be edited is left for the target to judge.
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
	// Posthouse stores a message whatever its header says, but brokers write only durable ones to disk (3.2.1).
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

// hash returns the hash in the entries of this bridge for a message.
func (t trace) hash(s *amqp.Sections) string {
	address := t.spec.Rule.Address
	if model.IsPattern(address) {
		address = annotationText(s, wire.AnnotationAddress)
	}
	// A broker may encode the properties anew. If it does that to the body too, a message can pass once more.
	raw, _ := s.Property(amqp.PropertyMessageID)
	id, _ := raw.Value()
	h := sha256.New()
	fmt.Fprintf(h, "%s %q %v ", t.spec.Broker.ID, address, id)
	// The body starts where the last of the sections before it ends.
	start := 0
	for x := range amqp.SectionBody {
		start = max(start, s.Span(x).End)
	}
	body := s.Payload()[start:]
	h.Write(body[:min(len(body), hashedBytes)])
	return hex.EncodeToString(h.Sum(nil)[:8])
}

// next returns the entries of a message once it has crossed the bridge.
func (t trace) next(entries []string, hash string) ([]string, loop) {
	rule := &t.spec.Rule
	has := func(kind string) bool { return slices.Contains(entries, kind+hash) }
	kind := traceMoved
	switch in := t.spec.Direction == model.BrokerIn; {
	case in && rule.Mode == model.BrokerWaypoint:
		// A waypoint rule routes its address through the broker, so this return is expected. The entry is removed,
		// because the consumer may publish the message to the same address again.
		return slices.DeleteFunc(entries, func(e string) bool { return e == traceMoved+hash }), notLooped
	case in && has(traceCopied), rule.Subscription != "" && (has(traceCopied) || has(traceFromBroker)):
		// The topic's subscribers have had the message that comes back, or the broker has had the one that would go
		// out.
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
		// This bridge has moved the message to the broker before. It is the only copy, so it is no echo to discard.
		return nil, returned
	}
	return append(entries[max(len(entries)-maxTraceEntries+1, 0):], kind+hash), notLooped
}

func annotationText(s *amqp.Sections, key amqp.Symbol) string {
	value, _ := s.MessageAnnotation(key)
	text, _ := value.Text()
	return string(text)
}
