package messaging

// An import publishes the field "encoded" of each line. The other fields can only add to it, or show that the line was edited.

import (
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"math"
	"reflect"
	"time"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/output"
	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/model"
)

// The annotations that say where an imported message was first published. The last two are RabbitMQ's, and the node keeps them.
const (
	annotationOriginalAddress amqp.Symbol = output.AnnotationOriginalAddress
	annotationExchange        amqp.Symbol = "x-exchange"
	annotationRoutingKey      amqp.Symbol = "x-routing-key"
)

var errExpired = errors.New("the message has expired")

// exportedLine is the part of an output.MessageView that an import reads.
type exportedLine struct {
	Address  string    `json:"address"`
	Sequence uint64    `json:"sequence"`
	Time     time.Time `json:"time"`
	Expires  time.Time `json:"expires"`
	Encoded  []byte    `json:"encoded"`
	readable
}

// readable has the fields of a line that repeat a part of the encoded message.
type readable struct {
	Body       any `json:"body"`
	Subject    any `json:"subject"`
	MessageID  any `json:"messageId"`
	Properties any `json:"properties"`
}

// checkUnedited refuses a line whose readable fields differ from the encoded message. We cannot apply the difference instead,
// because JSON lacks the AMQP types, and because a tool that has garbled the file's text would then garble the messages.
func (l *exportedLine) checkUnedited() error {
	if l.readable == (readable{}) {
		return nil
	}
	decoded, _ := output.DecodeMessage(l.Encoded) // the export has shown the same parts
	view := output.NewMessageView(decoded).ForJSON()
	if len(view.Properties) == 0 {
		view.Properties = nil // as in a line, which omits empty properties
	}
	for _, field := range []struct {
		name           string
		saved, encoded any
	}{
		{"body", l.Body, view.Body}, {"subject", cmp.Or(l.Subject, ""), view.Subject},
		{"messageId", l.MessageID, view.MessageID}, {"properties", l.Properties, view.Properties},
	} {
		if !equalsJSON(field.saved, field.encoded) {
			return fmt.Errorf(`%q differs from the message in "encoded", and an import cannot apply an edit; undo it, `+
				"or delete the line and send the corrected message with `posthouse pub`", field.name)
		}
	}
	return nil
}

// equalsJSON reports whether saved is what value becomes when it is written as JSON and read again.
func equalsJSON(saved, value any) bool {
	if text, ok := value.(string); ok && saved == text {
		return true
	}
	var reread any
	text, _ := json.Marshal(value) // MessageView.ForJSON has replaced the values that would fail
	return json.Unmarshal(text, &reread) == nil && reflect.DeepEqual(saved, reread)
}

// message returns the encoded message, with the rest of its TTL and its delay, and with its address if it goes to another one.
func (l *exportedLine) message(to *destination, now time.Time) ([]byte, error) {
	var s amqp.Sections
	_, scanErr := s.ScanHead(l.Encoded)
	header, headerErr := s.Header()
	if err := cmp.Or(scanErr, headerErr); err != nil {
		return nil, fmt.Errorf(`"encoded" is not an AMQP message: %w`, err)
	}
	if expiry := s.ExpiryTime(); expiry != 0 && expiry <= now.UnixMilli() {
		return nil, errExpired
	}
	var edit amqp.Edit
	if !l.Expires.IsZero() {
		left := l.Expires.Sub(now).Milliseconds()
		if left <= 0 {
			return nil, errExpired
		}
		header.TTL = amqp.Some(uint32(min(left, math.MaxUint32)))
		edit.Header = &header
	}
	if delay, _ := s.Delay(); delay.Millis > 0 && !l.Time.IsZero() {
		waited := max(now.Sub(l.Time).Milliseconds(), 0)
		edit.MessageAnnotations = append(edit.MessageAnnotations, amqp.Set(amqp.AnnotationDeliveryDelay, max(delay.Millis-waited, 0)))
	}
	if l.Address != "" && l.Address != to.address {
		if !to.isQueue {
			return nil, fmt.Errorf("the message's address is %.200q, but subscribers would take it for a message of %q; "+
				`import it to its own address or into a queue, or remove the field "address"`, l.Address, to.address)
		}
		if earlier, _ := s.MessageAnnotation(annotationOriginalAddress); earlier == nil {
			edit.MessageAnnotations = append(edit.MessageAnnotations, amqp.Set(annotationOriginalAddress, l.Address))
		}
		if exchange, key, ok := model.ParseExchangeAddress(l.Address); ok {
			edit.MessageAnnotations = append(edit.MessageAnnotations, amqp.Set(annotationExchange, exchange), amqp.Set(annotationRoutingKey, key))
		}
	}
	if edit.Header == nil && edit.MessageAnnotations == nil {
		return l.Encoded, nil
	}
	head, err := edit.AppendHead(nil, &s)
	return append(head, s.Tail()...), err
}
