package demo

import (
	"fmt"
	"sync"

	"github.com/posthouse/posthouse/cmd/posthouse/amqpclient"
)

// ledger records the outcome of every publish and every delivery, so that the demo can check its claims. It is safe for
// concurrent use.
type ledger struct {
	mu       sync.Mutex
	messages map[string]*record // by message ID
	lastSeq  map[string]int     // by publisher link: the highest sequence number delivered

	duplicated int // deliveries of a message that was already delivered
	reordered  int // deliveries that came after a later message of the same link
	unexpected int // deliveries of a message that was never sent
}

type record struct {
	link      string
	seq       int
	outcome   amqpclient.Outcome
	delivered bool
}

func newLedger() *ledger { return &ledger{messages: map[string]*record{}, lastSeq: map[string]int{}} }

// send records a message whose outcome is not known yet, and returns its ID. seq must increase on each link.
func (l *ledger) send(link string, seq int) string {
	l.mu.Lock()
	defer l.mu.Unlock()
	id := fmt.Sprintf("%s/%d", link, seq)
	l.messages[id] = &record{link: link, seq: seq, outcome: amqpclient.Unknown}
	return id
}

func (l *ledger) settle(id string, outcome amqpclient.Outcome) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.messages[id].outcome = outcome
}

func (l *ledger) deliver(id string) {
	l.mu.Lock()
	defer l.mu.Unlock()
	switch m := l.messages[id]; {
	case m == nil:
		l.unexpected++
	case m.delivered:
		l.duplicated++
	case m.seq < l.lastSeq[m.link]:
		m.delivered = true
		l.reordered++
	default:
		m.delivered, l.lastSeq[m.link] = true, m.seq
	}
}

// totals summarizes a ledger. The last four fields count broken guarantees.
type totals struct {
	sent, accepted, rejected, unknown int
	delivered, unknownDelivered       int

	lost, duplicated, reordered int
	unexpected                  int // delivered although rejected or never sent
}

func (t totals) ok() bool { return t.lost+t.duplicated+t.reordered+t.unexpected == 0 }

func (l *ledger) totals() totals {
	l.mu.Lock()
	defer l.mu.Unlock()
	t := totals{sent: len(l.messages), duplicated: l.duplicated, reordered: l.reordered, unexpected: l.unexpected}
	for _, m := range l.messages {
		delivered := 0
		if m.delivered {
			delivered = 1
		}
		t.delivered += delivered
		switch m.outcome {
		case amqpclient.Accepted:
			t.accepted++
			t.lost += 1 - delivered
		case amqpclient.Refused:
			t.rejected++
			t.unexpected += delivered
		default:
			t.unknown++
			t.unknownDelivered += delivered
		}
	}
	return t
}
