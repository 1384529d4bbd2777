package client

import (
	"errors"
	"testing"
	"time"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/router/amqp"
)

// sentRepeat passes a message through o, ends it with result, and returns the annotation that a node would see.
func sentRepeat(t *testing.T, o *outbox, m Message, result error) any {
	t.Helper()
	out, err := m.toAMQP(new(messageIDs))
	if err == nil {
		_, err = o.add(t.Context(), out, false)
	}
	if err != nil {
		t.Fatal(err)
	}
	receipt, sending := o.take(nil)
	encoded, err := sending.MarshalBinary()
	if err != nil {
		t.Fatal(err)
	}
	sent, err := Decode(encoded)
	if err != nil {
		t.Fatal(err)
	}
	o.endSend(receipt, true)
	o.settle(receipt, result)
	return sent.DeliveryAnnotations[annotationRepeat]
}

func TestG19OnlyARetryRepeatsTheKeyOfAnEarlierMessage(t *testing.T) {
	shared := new(repeats)
	outboxes := map[string]*outbox{}
	for _, address := range []string{"orders", "invoices"} {
		outboxes[address] = newOutbox(address, 0, time.Hour, func() error { return nil })
		outboxes[address].repeats = shared
	}
	a, b := Message{ID: "a"}, Message{ID: "b"}
	withBase := Message{Base: &goamqp.Message{Properties: &goamqp.MessageProperties{MessageID: "a"}}}
	verbatim := Message{Verbatim: (&amqp.Message{Properties: &amqp.Properties{MessageID: "a"}, Value: "x"}).Append(nil)}
	for _, step := range []struct {
		what    string
		address string
		m       Message
		result  error
		want    any
	}{
		{"a new ID has the key that a node of 0.1.0 computes", "orders", a, nil, nil},
		{"a repeated ID", "orders", a, nil, uint64(1)},
		{"a repeated ID in Base", "orders", withBase, nil, uint64(2)},
		{"a repeated ID in Verbatim", "orders", verbatim, ErrOutcomeUnknown, uint64(3)},
		{"the ID at another address", "invoices", a, nil, uint64(4)},
		{"a retry", "orders", a, errors.New("the queue is full"), uint64(3)},
		{"a second retry", "orders", a, nil, uint64(3)},
		{"the ID after an accepted retry", "orders", a, nil, uint64(5)},
		{"another new ID", "orders", b, ErrOutcomeUnknown, nil},
		{"its retry", "orders", b, nil, nil},
		{"a generated ID", "orders", Message{}, nil, nil},
	} {
		if got := sentRepeat(t, outboxes[step.address], step.m, step.result); got != step.want {
			t.Errorf("%s: got the number %v, want %v", step.what, got, step.want)
		}
	}
}
