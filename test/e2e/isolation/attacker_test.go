//go:build e2e

package isolation

import (
	"context"
	"fmt"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/test/harness/cluster"
)

// event is something that an attack did, or an answer that it got.
type event int

const (
	connected event = iota
	attached
	sent
	accepted
	received
	refused
	bytesWritten
	numEvents
)

func (e event) String() string {
	return [...]string{"connected", "attached", "sent", "accepted", "received", "refused", "bytes written"}[e]
}

// tally counts the events of one attack, to show that the attack took place.
type tally struct {
	counts       [numEvents]atomic.Int64
	firstRefusal atomic.Pointer[amqp.Error]
}

func (t *tally) add(e event) { t.counts[e].Add(1) }

func (t *tally) refusal(err *amqp.Error) {
	if err != nil {
		t.add(refused)
		t.firstRefusal.CompareAndSwap(nil, err)
	}
}

func (t *tally) String() string {
	var parts []string
	for e := range numEvents {
		if n := t.counts[e].Load(); n > 0 {
			parts = append(parts, fmt.Sprint(n, " ", e))
		}
	}
	if err := t.firstRefusal.Load(); err != nil {
		parts = append(parts, fmt.Sprintf("first refusal: %.250s", err))
	}
	return strings.Join(parts, ", ")
}

// attacker runs one attack as the user mallory. Its connections stay open until ctx ends.
type attacker struct {
	ctx     context.Context
	near    *cluster.Node // where the bystander publishes
	far     *cluster.Node // where the bystander receives
	address string        // a topic that only this attack uses
	tally   tally
	workers sync.WaitGroup
}

func (a *attacker) running() bool { return a.ctx.Err() == nil }

// pause paces an attack.
func (a *attacker) pause(d time.Duration) {
	select {
	case <-time.After(d):
	case <-a.ctx.Done():
	}
}

// connect calls use with a new connection. It retries, because the other attack of a pair may hold all that mallory gets.
func (a *attacker) connect(node *cluster.Node, use func(*rawConn)) {
	for a.running() {
		if c := dialRaw(a.ctx, node.AMQP, "mallory", password, &a.tally); c != nil {
			use(c)
			return
		}
		a.pause(20 * time.Millisecond)
	}
}

// parallel starts n workers.
func (a *attacker) parallel(n int, work func()) {
	for range n {
		a.workers.Go(work)
	}
}

// repeat starts n workers, each of which calls use with one new connection after another.
func (a *attacker) repeat(n int, node *cluster.Node, use func(*rawConn)) {
	a.parallel(n, func() {
		for a.running() {
			a.connect(node, use)
		}
	})
}

// flood publishes a message over n connections, as fast as credit allows.
func (a *attacker) flood(n int, attach amqp.Attach, payload []byte) {
	a.repeat(n, a.near, func(c *rawConn) {
		defer c.close()
		link := c.attach(attach)
		for c.send(link, payload) {
		}
	})
}

// subscribe attaches n links at the far node, and gives each the credit.
func (a *attacker) subscribe(n int, credit uint32, describe func(i int) amqp.Attach) {
	a.connect(a.far, func(c *rawConn) { c.grant(credit, c.attachAll(n, describe)...) })
}

// hoard keeps attaching links. It calls describe with a new number each time.
func (a *attacker) hoard(describe func(i int) amqp.Attach) {
	var next atomic.Int64
	a.repeat(2, a.near, func(c *rawConn) {
		c.attachAll(500, func(int) amqp.Attach { return describe(int(next.Add(1))) })
	})
}
