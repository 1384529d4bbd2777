package router

import (
	"testing"

	goamqp "github.com/Azure/go-amqp"
)

// A message with a non-standard format reaches local and remote receivers unchanged.
func TestOtherFormatsArriveUnchangedButCannotUseTheRelay(t *testing.T) {
	simulate(t, func(t *testing.T) {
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
					t.Errorf("format %#x: got %#x, %q, %+v", format, got.Format, got.GetData(), got.Header)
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
			t.Error("the anonymous relay accepted a message that it cannot parse")
		}
	})
}
