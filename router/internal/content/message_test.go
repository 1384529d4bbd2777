package content

import (
	"bytes"
	"errors"
	"slices"
	"strings"
	"testing"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/wire"
)

// scanned returns a message as a router holds it after Scan and StripAnnotations.
func scanned(t *testing.T, encoded []byte, format uint32, budget *endpoint.Budget) *Message {
	t.Helper()
	m := New(endpoint.NewMessage(encoded, budget), format)
	var s amqp.Sections
	if err := errors.Join(m.Scan(&s), m.StripAnnotations(&s)); err != nil {
		t.Fatal(err)
	}
	return &m
}

func decode(t *testing.T, head, tail []byte) *amqp.Message {
	t.Helper()
	m, err := amqp.DecodeMessage(slices.Concat(head, tail))
	if err != nil {
		t.Fatal(err)
	}
	return m
}

// annotated returns a message with both kinds of annotations that a router removes.
func annotated(value string) []byte {
	m := amqp.Message{
		DeliveryAnnotations: amqp.Map{{Key: amqp.Symbol("x-opt-hop"), Value: "1"}},
		MessageAnnotations:  amqp.Map{{Key: annotationGap, Value: "forged"}, {Key: amqp.Symbol("x-opt-kept"), Value: "yes"}},
		Value:               value,
	}
	return m.Append(nil)
}

func TestPlainMessageIsNotCopied(t *testing.T) {
	encoded := (&amqp.Message{Value: "x"}).Append(nil)
	m := scanned(t, encoded, wire.FormatAMQP, nil)
	if head, tail := m.ForClient(); head != nil || &tail[0] != &encoded[0] || &m.ForStore()[0] != &encoded[0] {
		t.Error("a client or the store gets a copy")
	}
}

func TestDeliveryAnnotationsAndReservedOnesAreRemoved(t *testing.T) {
	m := scanned(t, annotated("x"), wire.FormatAMQP, nil)
	head, tail := m.ForClient()
	got := decode(t, head, tail)
	kept := amqp.Map{{Key: amqp.Symbol("x-opt-kept"), Value: "yes"}}
	if len(got.DeliveryAnnotations) != 0 || !slices.Equal(got.MessageAnnotations, kept) || got.Value != "x" {
		t.Errorf("a client gets %+v", got)
	}
	if stored := m.ForStore(); !bytes.Equal(stored, slices.Concat(head, tail)) || len(stored) != m.Size() {
		t.Errorf("the store gets %q with the size %d", stored, m.Size())
	}
}

func TestSplitMessageJoinsToTheWholeOne(t *testing.T) {
	encoded := annotated(strings.Repeat("x", 2*minStoreHead))
	m := scanned(t, encoded, wire.FormatAMQP, nil)
	head, from := m.SplitForStore()
	if from != minStoreHead || !bytes.Equal(slices.Concat(head, encoded[from:]), m.ForStore()) {
		t.Errorf("a head of %d bytes and the tail from %d are not the message", len(head), from)
	}
}

func TestWildcardSubscribersShareOneHead(t *testing.T) {
	m := scanned(t, annotated("x"), wire.FormatAMQP, nil)
	m.AddAddress("orders.eu")
	head, tail := m.ForWildcard()
	want := amqp.MapEntry{Key: wire.AnnotationAddress, Value: "orders.eu"}
	if got := decode(t, head, tail).MessageAnnotations; len(got) != 2 || !slices.Contains(got, want) {
		t.Errorf("the annotations are %v", got)
	}
	m.AddAddress("orders.eu")
	if again, _ := m.ForWildcard(); &again[0] != &head[0] {
		t.Error("the head was encoded again")
	}
}

func TestRedeliveryLeavesTheMessageUnchanged(t *testing.T) {
	published := amqp.Message{Header: &amqp.Header{FirstAcquirer: true, DeliveryCount: 1}, Value: "x"}
	m := scanned(t, published.Append(nil), wire.FormatAMQP, nil)
	head, tail := m.Redelivered(nil, 2)
	if got := decode(t, head, tail).Header; got.FirstAcquirer || got.DeliveryCount != 3 {
		t.Errorf("after two failures the header is %+v", got)
	}
	if head, _ := m.ForClient(); head != nil {
		t.Error("the original has changed")
	}
}

func TestOtherFormatIsWrappedOnceAndNeverEdited(t *testing.T) {
	const format = 7
	m := scanned(t, []byte("opaque"), format, nil)
	if head, _ := m.Redelivered(nil, 1); head != nil || m.AddAddress("orders") != 0 {
		t.Error("the message was edited")
	}
	next := New(endpoint.NewMessage(m.ForStore(), nil), wire.FormatAMQP)
	var s amqp.Sections
	if err := errors.Join(next.Scan(&s), next.Unwrap(&s, false)); err != nil {
		t.Fatal(err)
	}
	if head, tail := next.ForClient(); head != nil || string(tail) != "opaque" || next.Format() != format {
		t.Errorf("a client of the next router gets %q and %q in the format %d", head, tail, next.Format())
	}
	// An edge has wrapped the message already.
	if head, _ := next.SplitForStore(); string(head) != string(wire.AppendWrapper(nil, format, 0))+"opaque" {
		t.Errorf("the store gets %q", head)
	}
}

func TestG07LargeHeadIsChargedUntilTheLastShareIsReleased(t *testing.T) {
	const annotationSize = 4096
	budget := endpoint.NewBudget(1 << 20)
	m := scanned(t, (&amqp.Message{Value: "x"}).Append(nil), wire.FormatAMQP, budget)
	m.AddAddress(strings.Repeat("x", annotationSize))
	shared := m.Share()
	m.Clear().Release()
	if budget.Used() < annotationSize {
		t.Errorf("only %d bytes are charged", budget.Used())
	}
	shared.Clear().Release()
	if budget.Used() != 0 {
		t.Errorf("%d bytes stay charged", budget.Used())
	}
}

func TestG13OnlyTheRouterNamesTheSite(t *testing.T) {
	claim := amqp.Message{MessageAnnotations: amqp.Map{{Key: wire.AnnotationSite, Value: "claimed"}}, Data: [][]byte{nil}}
	for sender, test := range map[string]struct {
		mark func(*Message)
		want string
	}{
		"a client":       {func(*Message) {}, ""},
		"a site":         {func(m *Message) { m.MarkForwarded("plant7") }, "plant7"},
		"a hub":          {func(m *Message) { m.MarkForwarded("") }, ""},
		"another router": {func(m *Message) { m.trusted = true }, "claimed"},
	} {
		m := New(endpoint.NewMessage(claim.Append(nil), nil), wire.FormatAMQP)
		test.mark(&m)
		var s amqp.Sections
		if err := errors.Join(m.Scan(&s), m.StripAnnotations(&s)); err != nil {
			t.Fatal(err)
		}
		shared := m.Share()
		shared.AddAddress("a")
		first, _ := shared.ForWildcard()
		head, tail := shared.Redelivered(first, 1)
		for _, encoded := range [][]byte{m.ForStore(), shared.ForStore(), append(head, tail...)} {
			if err := ScanHead(&s, encoded); err != nil {
				t.Fatal(err)
			}
			value, err := s.MessageAnnotation(wire.AnnotationSite)
			if got, _ := value.Text(); err != nil || string(got) != test.want {
				t.Errorf("from %s: got the site %q (%v), want %q", sender, got, err, test.want)
			}
		}
	}
}
