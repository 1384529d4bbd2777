package system

import (
	"context"
	"fmt"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/endpoint/endpointtest"
)

// This file has bursts of presettled messages to a topic without durable subscriptions. Routers forward those in runs.

func (p *plan) telemetryAddress() string { return p.prefix + "telemetry.readings" }

// reading is one presettled message, as a subscriber has got it.
type reading struct {
	link   int64 // of the publisher
	number int64 // on that link
	gap    *gap
}

// telemetryLink is what one link of a subscriber has got.
type telemetryLink struct {
	node     string
	onlyEven bool
	readings []reading
	lastAt   moment
}

// publishTelemetry sends numbered bursts.
func (a actor) publishTelemetry(ctx context.Context) {
	a.repeat(ctx, func() {
		c, err := a.connect(ctx, a.plan.sender(), a.anyNode(), nil)
		if err != nil {
			return
		}
		defer c.Abort()
		target := &amqp.Target{Address: a.plan.telemetryAddress()}
		out, err := c.AttachSender(ctx, amqp.Attach{Source: &amqp.Source{}, Target: target, SndSettleMode: amqp.SenderSettled})
		if err != nil {
			return
		}
		link, next := int64(a.history.newLink()), int64(0)
		for bursts := 1 + a.IntN(30); bursts > 0 && out.Err() == nil && sleep(ctx, a.between(0, time.Second)); bursts-- {
			var batch endpoint.Batch // one write, so that the node gets the burst in one read
			for range min(1+a.Uint32N(100), out.Link.Credit()) {
				m := &amqp.Message{Value: next, ApplicationProperties: amqp.Map{{Key: "link", Value: link}, {Key: "even", Value: next%2 == 0}}}
				_, _ = out.Link.Send(&endpoint.Outgoing{Tail: m.Append(nil)}, &batch) // a direct message may be lost
				next++
			}
			batch.Flush()
		}
	})
}

// readTelemetry subscribes in each way that takes a run whole or has it split, and sometimes falls behind.
func (a actor) readTelemetry(ctx context.Context) {
	a.repeat(ctx, func() {
		c, err := a.connect(ctx, a.plan.sender(), a.anyNode(), nil)
		if err != nil {
			return
		}
		defer c.Abort()
		link := &telemetryLink{node: c.node, onlyEven: a.chance(15)}
		attach := amqp.Attach{Source: &amqp.Source{Address: a.plan.telemetryAddress()}, Target: &amqp.Target{}, SndSettleMode: amqp.SenderMixed}
		switch {
		case link.onlyEven:
			attach = endpointtest.Selecting(attach, "even = TRUE")
		case a.chance(15):
			attach.Source.Address += ".#"
		case a.chance(15):
			attach.SndSettleMode = amqp.SenderUnsettled
		}
		in, err := c.StartReceiver(attach, endpointtest.ReceiverOptions{Credit: oneOf[uint32](a.random, 10, 500), Replenish: true})
		if err != nil {
			return
		}
		a.history.record(func() { a.history.telemetry = append(a.history.telemetry, link) })
		attached, leave := context.WithTimeout(ctx, a.between(5*time.Second, 40*time.Second))
		defer leave()
		for {
			m, err := in.Receive(attached)
			if err != nil {
				return
			}
			m.Settle(amqp.Accepted{})
			r := reading{link: field[int64](m.ApplicationProperties, "link"), number: m.Value.(int64)}
			if report, ok := m.MessageAnnotations.Get("x-opt-posthouse-gap"); ok {
				r.gap = decodeGap(report.(amqp.Map))
			}
			a.history.record(func() { link.readings, link.lastAt = append(link.readings, r), a.history.now() })
			if a.chance(0.1) {
				sleep(attached, a.between(0, 20*time.Second))
			}
		}
	})
}

// G3, G5, G6, G9: a subscriber gets the messages of a link once and in order, its gaps add up, and messages flow after the faults.
func (c checker) telemetryArrivesInOrder(isComplete bool) {
	var lastAt moment
	for _, link := range c.telemetry {
		lastAt = max(lastAt, link.lastAt)
		next := map[int64]int64{} // by the publisher's link
		var dropped uint64
		for _, r := range link.readings {
			if r.number < next[r.link] || (link.onlyEven && r.number%2 != 0) {
				c.violation(fmt.Sprintf("G3, G5: a subscriber at %s has got the presettled message %d of link %d, but expected %d or later",
					link.node, r.number, r.link, next[r.link]))
				break
			}
			next[r.link] = r.number + 1
			if r.gap == nil {
				continue
			}
			if dropped += r.gap.messages; dropped != r.gap.total {
				c.violation("G6: the gaps of presettled messages do not add up to their total")
			}
		}
	}
	if isComplete && c.plan.uses(runs) && lastAt < c.calmed {
		c.violation("G9: no presettled message has arrived after the faults")
	}
}
