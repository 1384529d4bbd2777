package forward_test

import (
	"fmt"
	"testing"

	goamqp "github.com/Azure/go-amqp"

	. "github.com/posthouse/posthouse/router/internal/routertest"
)

func TestG06DirectMessagesAndGapsAddUp(t *testing.T) {
	const published = 3 * smallBuffer
	n := startSmall(t, noPolicy, Plain)
	for _, at := range []byte("ae") {
		for _, mode := range []goamqp.SenderSettleMode{goamqp.SenderSettleModeSettled, goamqp.SenderSettleModeUnsettled} {
			address := fmt.Sprintf("news/%c/%d", at, mode)
			attach := func(source string, filters ...goamqp.LinkFilter) *goamqp.Receiver {
				options := &goamqp.ReceiverOptions{Credit: -1, RequestedSenderSettleMode: &mode, Filters: filters}
				rcv, err := Session(t, n[at]).NewReceiver(Background(t), source, options)
				if err != nil {
					t.Fatal(err)
				}
				return rcv
			}
			plainly, byPattern := attach(address), attach(address+"/#")
			selective := attach(address, goamqp.NewSelectorFilter("even = TRUE"))
			fast := Receiver(t, n[at], address, published)
			Eventually(t, "its credit has arrived", func() bool {
				subscribers := n[at].Forwarder.Table.Find(address).Targets().Subscribers
				return subscribers[len(subscribers)-1].Link.Credit() > 0
			})

			s := Sender(t, n[at], address, nil)
			for i := range published {
				m := goamqp.NewMessage([]byte("x"))
				m.Header = &goamqp.MessageHeader{Priority: 4, Durable: true}
				m.ApplicationProperties = map[string]any{"even": i%2 == 0}
				if err := s.Send(Background(t), m, nil); err != nil {
					t.Fatal(err)
				}
			}

			// readBuffer returns the first message, and checks that the messages and their gaps make up what was accepted.
			readBuffer := func(who string, rcv *goamqp.Receiver, accepted uint64) *goamqp.Message {
				if err := rcv.IssueCredit(smallBuffer); err != nil {
					t.Fatal(err)
				}
				first := Receive(t, rcv)
				gap, _ := first.Annotations[string(AnnotationGap)].(map[string]any)
				if want := accepted - smallBuffer; gap["messages"] != want || gap["total"] != want || !first.Header.Durable {
					t.Errorf("%s, %s: the first message has the gap %v and header %+v, want %d dropped", address, who, gap, first.Header, want)
				}
				for range smallBuffer - 1 {
					if gap := Receive(t, rcv).Annotations[string(AnnotationGap)]; gap != nil {
						t.Errorf("%s, %s: a later message has the gap %v", address, who, gap)
					}
				}
				return first
			}
			readBuffer("no filter", plainly, published)
			readBuffer("selector", selective, published/2)
			if got := readBuffer("pattern", byPattern, published).Annotations["x-opt-posthouse-address"]; got != address {
				t.Errorf("%s: the message with the gap names the address %v", address, got)
			}
			for range published {
				if m := Receive(t, fast); len(m.Annotations) > 0 {
					t.Errorf("%s: a subscriber that has lost nothing got the annotations %v", address, m.Annotations)
				}
			}
		}
	}
}
