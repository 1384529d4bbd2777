package demo

import (
	"errors"
	"fmt"
	"sync"

	"github.com/posthouse/posthouse/waypoint/client"
)

// ledger records the outcome of every publish and every delivery, so that the demo can check its claims. It is safe for
// concurrent use.
type ledger struct {
	mu       sync.Mutex
	messages map[string]*record // by message ID
	lastSeq  map[string]int     // by publisher: the highest sequence number delivered

	duplicated int // deliveries of a message that was already delivered
	reordered  int // deliveries that came after a later message of the same publisher
	unexpected int // deliveries of a message that was never sent
}

type record struct {
	publisher string
	seq       int
	err       error // the result of the publish
	delivered bool
}

func newLedger() *ledger { return &ledger{messages: map[string]*record{}, lastSeq: map[string]int{}} }

// send records a message whose outcome is not known yet, and returns its ID. seq must increase for each publisher.
func (l *ledger) send(publisher string, seq int) string {
	l.mu.Lock()
	defer l.mu.Unlock()
	id := fmt.Sprintf("%s/%d", publisher, seq)
	l.messages[id] = &record{publisher: publisher, seq: seq, err: client.ErrOutcomeUnknown}
	return id
}

// settle records the result of a publish. Unless err matches client.ErrOutcomeUnknown, a failed message must never arrive.
func (l *ledger) settle(id string, err error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.messages[id].err = err
}

func (l *ledger) deliver(id string) {
	l.mu.Lock()
	defer l.mu.Unlock()
	switch m := l.messages[id]; {
	case m == nil:
		l.unexpected++
	case m.delivered:
		l.duplicated++
	case m.seq < l.lastSeq[m.publisher]:
		m.delivered = true
		l.reordered++
	default:
		m.delivered = true
		l.lastSeq[m.publisher] = m.seq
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
		switch {
		case m.err == nil:
			t.accepted++
			t.lost += 1 - delivered
		case !errors.Is(m.err, client.ErrOutcomeUnknown):
			t.rejected++
			t.unexpected += delivered
		default:
			t.unknown++
			t.unknownDelivered += delivered
		}
	}
	return t
}
