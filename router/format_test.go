package router

import (
	"bytes"
	"testing"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/store"
	"github.com/posthouse/posthouse/waypoint/model"
)

// A message of another format comes as it is, here and at other nodes, with its format.
func TestOtherFormats(t *testing.T) {
	routers := start(t, plain, plain)
	near, far := receiver(t, routers[0], "news", 10), receiver(t, routers[1], "news", 10)
	reaches(t, routers[0], "news", 2)
	s := sender(t, routers[0], "news", nil)
	for _, format := range []uint32{0, 0x4d594601, 1, 0xffffffff} {
		m := goamqp.NewMessage([]byte("x"))
		m.Format = format
		m.Header = &goamqp.MessageHeader{Durable: true}
		receipt, err := s.SendWithReceipt(background(t), m, nil)
		if err != nil {
			t.Fatal(err)
		}
		for _, rcv := range []*goamqp.Receiver{near, far} {
			got, err := rcv.Receive(background(t), nil)
			if err != nil {
				t.Fatal(err)
			}
			if got.Format != format || string(got.GetData()) != "x" || !got.Header.Durable {
				t.Errorf("%#x comes as %#x, %q, %+v", format, got.Format, got.GetData(), got.Header)
			}
			if err := rcv.AcceptMessage(background(t), got); err != nil {
				t.Fatal(err)
			}
		}
		if _, err := receipt.Wait(background(t)); err != nil {
			t.Fatal(err)
		}
	}
	m := to("news", "x")
	m.Format = 7
	if err := sender(t, routers[0], "", nil).Send(background(t), m, nil); err == nil {
		t.Error("a relay takes a message that it can't read")
	}
}

// What is kept and what goes to other nodes of a message of another format is one of AMQP's, which is as long as is said, and gives it
// back as it came.
func TestWrapped(t *testing.T) {
	to := amqp.Set(annotationTo, "news")
	for _, content := range []string{"", "x", "\x00\x53\x71\xd1 no message at all", string(make([]byte, 70_000))} {
		d := &delivery{format: 0x4d594601, msg: endpoint.NewMessage([]byte(content), nil)}
		var s amqp.Sections
		if err := d.scan(&s); err != nil {
			t.Fatal(err)
		}
		if err := d.address(&s, &to, nil); err != nil {
			t.Fatal(err)
		}
		if d.size() != len(d.payload()) {
			t.Errorf("%d bytes are said to be %d", len(d.payload()), d.size())
		}
		head, tail, format, err := storedHead(nil, &store.Delivery{Payload: d.payload(), Redelivered: true, Gap: &store.GapReport{Gap: model.Gap{Messages: 1}}})
		if err != nil || len(head) > 0 || string(tail) != content || format != d.format {
			t.Errorf("kept: %q, %q of format %#x, %v", head, tail, format, err)
		}
		in := &delivery{msg: endpoint.NewMessage(bytes.Join([][]byte{d.remoteHead, d.behind}, nil), nil)}
		arrived, _, err := in.arrive(false)
		name, _ := arrived.Value.Text()
		if err != nil || string(name) != "news" || in.format != d.format || string(in.bare) != content || len(in.head) > 0 {
			t.Errorf("at the other node: %q, %q, %q of format %#x, %v", name, in.head, in.bare, in.format, err)
		}
	}
}

// A client can't have its message taken for another's, and a node that sends nonsense is told.
func TestUnwrap(t *testing.T) {
	mark := func(v any) amqp.Map { return amqp.Map{{Key: annotationFormat, Value: v}} }
	for what, x := range map[string]struct {
		m     amqp.Message
		wraps bool
		fails bool
	}{
		"none":        {amqp.Message{Data: [][]byte{{1}}}, false, false},
		"one":         {amqp.Message{DeliveryAnnotations: mark(uint32(9)), Data: [][]byte{{1}}}, true, false},
		"of AMQP":     {amqp.Message{DeliveryAnnotations: mark(uint32(0)), Data: [][]byte{{1}}}, false, true},
		"no number":   {amqp.Message{DeliveryAnnotations: mark("nine"), Data: [][]byte{{1}}}, false, true},
		"too large":   {amqp.Message{DeliveryAnnotations: mark(uint64(1) << 32), Data: [][]byte{{1}}}, false, true},
		"no data":     {amqp.Message{DeliveryAnnotations: mark(uint32(9)), Value: "x"}, false, true},
		"of a client": {amqp.Message{MessageAnnotations: mark(uint32(9)), Data: [][]byte{{1}}}, false, false},
	} {
		var s amqp.Sections
		if _, err := s.ScanHead(x.m.Append(nil)); err != nil {
			t.Fatal(err)
		}
		if _, _, wraps, err := unwrap(&s); wraps != x.wraps || (err != nil) != x.fails {
			t.Errorf("%s: %v, %v", what, wraps, err)
		}
	}
}
