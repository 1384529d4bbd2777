package system

import (
	"context"
	"fmt"
	"slices"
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
	at     moment
}

// telemetryBurst is the messages that a publisher has sent in one write.
type telemetryBurst struct {
	node        string
	link        int64
	first, next int64 // their numbers are in [first, next)
	at          moment
}

// telemetryLink is what one link of a subscriber has got.
type telemetryLink struct {
	node     string
	onlyEven bool
	attach   period // from the attach to its response
	readings []reading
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
			first := next
			for range min(1+a.Uint32N(100), out.Link.Credit()) {
				m := &amqp.Message{Value: next, ApplicationProperties: amqp.Map{{Key: "link", Value: link}, {Key: "even", Value: next%2 == 0}}}
				if _, err := out.Link.Send(&endpoint.Outgoing{Tail: m.Append(nil)}, &batch); err == nil {
					next++
				}
			}
			a.history.record(func() {
				a.history.bursts = append(a.history.bursts, telemetryBurst{c.node, link, first, next, a.history.now()})
			})
			batch.Flush()
		}
		time.Sleep(transitTime) // the end of the connection would discard what is not yet written
	})
}

// readTelemetry subscribes in each way that takes a run whole or has it split, and sometimes falls behind.
func (a actor) readTelemetry(ctx context.Context) {
	a.repeat(ctx, func() {
		// A single subscriber that needs separate messages, such as an edge, keeps every publisher from forming runs.
		maySplit := !a.plan.uses(wholeRuns)
		node := a.interiorNode()
		if maySplit {
			node = a.anyNode()
		}
		c, err := a.connect(ctx, a.plan.sender(), node, nil)
		if err != nil {
			return
		}
		defer c.Abort()
		link := &telemetryLink{node: c.node, onlyEven: maySplit && a.chance(15)}
		attach := amqp.Attach{Source: &amqp.Source{Address: a.plan.telemetryAddress()}, Target: &amqp.Target{}, SndSettleMode: amqp.SenderMixed}
		switch {
		case link.onlyEven:
			attach = endpointtest.WithSelector(attach, "even = TRUE")
		case maySplit && a.chance(15):
			attach.Source.Address += ".#"
		case maySplit && a.chance(15):
			attach.SndSettleMode = amqp.SenderUnsettled
		}
		link.attach.began = a.history.now()
		in, err := c.StartReceiver(attach, endpointtest.ReceiverOptions{Credit: oneOf[uint32](a.random, 10, 500), Replenish: true})
		if err == nil {
			_, err = in.Attached(ctx)
		}
		if err != nil {
			return
		}
		link.attach.ended = a.history.now()
		a.history.record(func() { a.history.telemetry = append(a.history.telemetry, link) })
		stay, stall := a.between(5*time.Second, 20*time.Second), time.Duration(0)
		if a.chance(60) {
			stall = a.between(10*time.Second, 20*time.Second) // long enough for the subscriber's buffer to overflow
		}
		attached, leave := context.WithTimeout(ctx, stay+stall)
		defer leave()
		for {
			m, err := in.Receive(attached)
			if err != nil {
				return
			}
			m.Settle(amqp.Accepted{})
			r := reading{link: field[int64](m.ApplicationProperties, "link"), number: m.Value.(int64), gap: gapOf(m.Message), at: a.history.now()}
			a.history.record(func() { link.readings = append(link.readings, r) })
			if stall > 0 && a.chance(1) {
				sleep(attached, stall)
				stall = 0
			}
		}
	})
}

// G3, G5, G6, G9: a subscriber gets the messages of a link once and in order, its gaps add up, and messages flow after the faults.
func (c checker) telemetryArrivesInOrder(isComplete bool) {
	var lastAt moment
	for _, link := range c.telemetry {
		next := map[int64]int64{} // by the publisher's link
		var dropped uint64
		for _, r := range link.readings {
			lastAt = max(lastAt, r.at)
			if r.number < next[r.link] || (link.onlyEven && r.number%2 != 0) {
				c.violation(fmt.Sprintf("G3, G5: a subscriber at %s has got the presettled message %d of link %d, but expected %d or later:%s",
					link.node, r.number, r.link, next[r.link], c.describeTelemetry(link, r.link)))
				break
			}
			next[r.link] = r.number + 1
			if r.gap == nil {
				continue
			}
			if dropped += r.gap.messages; dropped != r.gap.total || !r.gap.causesAddUp() {
				c.violation("G6: the gaps of presettled messages, or their causes, do not add up to their total")
			}
		}
	}
	if isComplete && c.plan.uses(runs) && lastAt < c.calmed {
		c.violation("G9: no presettled message has arrived after the faults")
	}
}

// describeTelemetry lists the bursts of a publisher's link, and the ranges of them that a subscriber has got.
func (h *history) describeTelemetry(subscriber *telemetryLink, publisher int64) (text string) {
	for _, b := range h.bursts {
		if b.link == publisher {
			text += fmt.Sprintf("\n    %.3f sent %d to %d at %s", b.at.Seconds(), b.first, b.next-1, b.node)
		}
	}
	previous := reading{number: -3}
	for _, r := range subscriber.readings {
		if r.link != publisher {
			continue
		}
		if isNext := r.number > previous.number && r.number <= previous.number+2; !isNext {
			text += fmt.Sprintf("\n    %.3f got %d, after %d at %.3f", r.at.Seconds(), r.number, previous.number, previous.at.Seconds())
		}
		previous = r
	}
	return text
}

// G6: without faults, the presettled messages that a subscriber gets and those that its gaps report are all that were sent.
func (c checker) telemetryAddsUp(link *telemetryLink) {
	margin := c.propagationTime()
	calm := period{link.attach.began - margin, c.calmUntil(link.attach.began - margin)}
	var last reading
	var accounted int64
	for _, r := range link.readings {
		if r.at >= calm.ended {
			break
		}
		last = r
		accounted++
		if r.gap != nil {
			accounted += int64(r.gap.messages)
		}
	}
	if accounted == 0 {
		return
	}
	// The subscriber's buffer is a queue, and a gap is reported ahead of its hole. So by the last reading, all that was sent
	// before that reading has been received or reported.
	lastSent := c.bursts[slices.IndexFunc(c.bursts, func(b telemetryBurst) bool { return b.link == last.link && last.number < b.next })]
	atLeast := c.telemetrySent(link, period{link.attach.ended + margin, lastSent.at - margin})
	atMost := c.telemetrySent(link, period{calm.began, last.at})
	if accounted < atLeast || accounted > atMost {
		c.violation(fmt.Sprintf("G6: the messages and gaps of a subscriber at %s add up to %d within %v, but %d to %d were sent",
			link.node, accounted, period{link.attach.began, last.at}, atLeast, atMost))
	}
}

// telemetrySent returns how many messages that a link selects were sent within a period.
func (h *history) telemetrySent(link *telemetryLink, within period) (count int64) {
	for _, b := range h.bursts {
		switch {
		case !within.contains(b.at):
		case link.onlyEven:
			count += (b.next+1)/2 - (b.first+1)/2
		default:
			count += b.next - b.first
		}
	}
	return count
}
