package forward_test

import (
	"testing"

	goamqp "github.com/Azure/go-amqp"

	. "github.com/posthouse/posthouse/router/internal/routertest"
)

// A message with a non-standard format reaches local and remote receivers unchanged.
func TestOtherFormatsArriveUnchangedButCannotUseTheRelay(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		routers := Start(t, Plain, Plain)
		near, far := Receiver(t, routers[0], "news", 10), Receiver(t, routers[1], "news", 10)
		Reaches(t, routers[0], "news", 2)
		s := Sender(t, routers[0], "news", nil)
		for _, format := range []uint32{0, 0x4d594601, 1, 0xffffffff} {
			m := goamqp.NewMessage([]byte("x"))
			m.Format = format
			m.Header = &goamqp.MessageHeader{Durable: true}
			receipt, err := s.SendWithReceipt(Background(t), m, nil)
			if err != nil {
				t.Fatal(err)
			}
			for _, rcv := range []*goamqp.Receiver{near, far} {
				got, err := rcv.Receive(Background(t), nil)
				if err != nil {
					t.Fatal(err)
				}
				if got.Format != format || string(got.GetData()) != "x" || !got.Header.Durable {
					t.Errorf("format %#x: got %#x, %q, %+v", format, got.Format, got.GetData(), got.Header)
				}
				if err := rcv.AcceptMessage(Background(t), got); err != nil {
					t.Fatal(err)
				}
			}
			if _, err := receipt.Wait(Background(t)); err != nil {
				t.Fatal(err)
			}
		}
		m := AddressedTo("news", "x")
		m.Format = 7
		if err := Sender(t, routers[0], "", nil).Send(Background(t), m, nil); err == nil {
			t.Error("the anonymous relay accepted a message that it cannot parse")
		}
	})
}
