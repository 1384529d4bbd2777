package rabbitclient

import (
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/Azure/go-amqp"
)

// report joins the observations of a probe.
func report(observations ...any) string {
	var texts []string
	for _, o := range observations {
		texts = append(texts, fmt.Sprint(o))
	}
	return strings.Join(texts, "; ")
}

// probes each do something ordinary, and return what a program would see. The result must not depend on timing.
var probes = map[string]func(p prober) string{
	// Declaring queues

	"declare-twice":        func(p prober) string { return report(p.declare(), p.declare()) },
	"declare-a-new-limit":  func(p prober) string { return report(p.declare(), p.declare("x-max-length", 5)) },
	"declare-another-type": func(p prober) string { return report(p.declare(), p.declareClassic()) },
	"declare-fewer-limits": func(p prober) string { return report(p.declare("x-max-length", 5), p.declare()) },
	"declared-arguments": func(p prober) string {
		p.mustSucceed(p.declareClassic())
		_, queue := p.request("GET", p.queue(), nil)
		return report(queue["type"], slices.Sorted(maps.Keys(queue["arguments"].(fields))))
	},
	"storage-and-placement-arguments": func(p prober) string {
		return report(
			p.named("1").declareClassic("x-queue-mode", "lazy", "x-queue-version", 2, "x-queue-master-locator", "client-local"),
			p.named("2").declare("x-max-in-memory-length", 0, "x-max-in-memory-bytes", 0, "x-queue-leader-locator", "balanced"),
			p.named("3").declare("x-quorum-initial-group-size", 3, "x-quorum-target-group-size", 3))
	},
	"zero-limits": func(p prober) string {
		return report(p.named("1").declare("x-message-ttl", 0), p.named("2").declare("x-max-length", 0))
	},
	"consumer-timeout": func(p prober) string { return p.declare("x-consumer-timeout", 60000) },
	"unknown-argument": func(p prober) string { return p.declare("x-team", "billing") },
	"dead-letter-exchange": func(p prober) string {
		return report(p.declare("x-dead-letter-exchange", "amq.fanout"), p.named("2").declareClassic("x-overflow", "reject-publish-dlx"))
	},
	"stream":            func(p prober) string { return p.declare("x-queue-type", "stream") },
	"auto-delete-queue": func(p prober) string { return p.status("PUT", p.queue(), fields{"auto_delete": true}) },
	"exclusive-queue-of-another-connection": func(p prober) string {
		exclusive := fields{"exclusive": true}
		return report(p.status("PUT", p.queue(), exclusive), p.other().status("PUT", p.queue(), exclusive))
	},
	"name-chosen-by-server": func(p prober) string { return p.status("PUT", "/queues/", fields{"exclusive": true}) },
	"names-of-queues": func(p prober) string {
		var unusable []string
		for _, prefix := range []string{"a b", "a/b", "a.*", "*.", "a#b", "a::b", "ü", "$a", "a,b", "a%b", "a:b", "exchanges/a"} {
			q := p.named(prefix)
			if q.declare() != "201" || q.send(q.queue(), "a") != "accepted" || string(q.consume(1).next().GetData()) != "a" {
				unusable = append(unusable, prefix)
			}
		}
		return report("unusable", unusable)
	},

	// Managing queues

	"missing-queue": func(p prober) string {
		_, err := p.session.NewReceiver(p.ctx, p.queue(), nil)
		return report(p.send(p.queue(), "a"), failure(err), p.count())
	},
	"order-and-counts": func(p prober) string {
		p.fill("a b c d e")
		before, held := p.count(), p.consume(2).rest()
		_, queue := p.request("GET", p.queue(), nil)
		return report(before, bodies(held), queue["message_count"], queue["consumer_count"])
	},
	"purge-and-delete": func(p prober) string {
		p.fill("a b c")
		_, purged := p.request("DELETE", p.queue()+"/messages", nil)
		p.send(p.queue(), "d e")
		_, deleted := p.request("DELETE", p.queue(), nil)
		p.fill("f")
		return report(purged, deleted, bodies(p.take()))
	},
	"delete-under-links": func(p prober) string {
		p.fill("")
		c := p.other().consume(1)
		sender, err := p.other().session.NewSender(p.ctx, p.queue(), nil)
		p.must(err)
		p.mustSucceed(p.status("DELETE", p.queue(), nil))
		_, err = c.receiveWithin(patience)
		time.Sleep(quiet)
		return report(failure(err), p.outcome(sender, message("a")))
	},
	"expires-with-messages": func(p prober) string {
		p.fill("a", "x-expires", 2000)
		time.Sleep(8 * time.Second)
		return p.count()
	},

	// Deliveries and outcomes

	"first-delivery": func(p prober) string {
		p.fill("a")
		return each(p.take(), redeliveryMarks)
	},
	"annotations-of-a-redelivery": func(p prober) string {
		p.fill("a")
		var names []string
		for name := range p.settleEach(2, fail)[1].Annotations {
			names = append(names, fmt.Sprint(name))
		}
		slices.Sort(names)
		return report(names)
	},
	"released": func(p prober) string {
		p.fill("a")
		return each(p.settleEach(3, release), redeliveryMarks)
	},
	"failed": func(p prober) string {
		p.fill("a")
		return each(p.settleEach(3, fail), redeliveryMarks)
	},
	"requeue-with-annotations": func(p prober) string {
		p.fill("a")
		requeue := modify(amqp.ModifyMessageOptions{Annotations: amqp.Annotations{"x-opt-reason": "busy"}})
		return each(p.settleEach(2, requeue), func(m *amqp.Message) string { return fmt.Sprint(m.Annotations["x-opt-reason"] == "busy") })
	},
	"discard": func(p prober) string {
		p.fill("a")
		return report(bodies(p.settleEach(5, reject)), p.count())
	},
	"discard-with-annotations": func(p prober) string {
		p.fill("a")
		reason := amqp.Annotations{"x-opt-reason": "bad"}
		discard := modify(amqp.ModifyMessageOptions{DeliveryFailed: true, UndeliverableHere: true, Annotations: reason})
		return report(bodies(p.settleEach(5, discard)), p.count(), bodies(p.other().take()))
	},
	"consumer-crashes": func(p prober) string { return leaveWithTwoMessages(p, prober.crash) },
	"consumer-closes": func(p prober) string {
		return leaveWithTwoMessages(p, func(worker prober) { p.must(worker.conn.Close()) })
	},
	"place-of-a-released-message": func(p prober) string {
		p.fill("a b c")
		p.settleEach(1, release)
		time.Sleep(quiet)
		return bodies(p.take())
	},
	"delivery-limit-with-failures": func(p prober) string {
		p.fill("a", "x-delivery-limit", 2)
		return report(len(p.settleEach(10, fail)), p.count())
	},
	"delivery-limit-with-releases": func(p prober) string {
		p.fill("a", "x-delivery-limit", 2)
		return report(len(p.settleEach(4, release)), p.count())
	},
	"default-delivery-limit": func(p prober) string {
		p.fill("a")
		for crashes := range 25 {
			worker := p.other()
			if _, err := worker.consume(1).receiveWithin(6 * quiet); err != nil {
				return fmt.Sprintf("dropped after %d crashes", crashes)
			}
			worker.crash()
		}
		return "kept after 25 crashes"
	},
	"presettled-consumer": func(p prober) string {
		p.fill("a b")
		worker := p.other()
		options := &amqp.ReceiverOptions{RequestedSenderSettleMode: amqp.SenderSettleModeSettled.Ptr(), Credit: 5}
		r, err := worker.session.NewReceiver(p.ctx, p.queue(), options)
		p.must(err)
		got := consumer{r, worker}.rest()
		worker.crash()
		return report(bodies(got), p.count())
	},
	"large-credit": func(p prober) string {
		p.fill(strings.Repeat("x ", 1500))
		return report(len(p.consume(2000).rest()))
	},
	"drain": func(p prober) string {
		p.fill("a b")
		c := p.consume(5)
		got := c.rest()
		return report(bodies(got), failure(c.DrainCredit(p.ctx, nil)), p.send(p.queue(), "c"), bodies(c.rest()))
	},
	"foreign-user-id": func(p prober) string {
		p.fill("")
		return p.send(p.queue(), "a", func(m *amqp.Message) { m.Properties = &amqp.MessageProperties{UserID: []byte("someone")} })
	},

	// Several consumers

	"two-consumers-share": func(p prober) string { return shareOfEachConsumer(p, 2, 100, "a b c d e f g h i j") },
	"same-group-id": func(p prober) string {
		return shareOfEachConsumer(p, 4, 1, "a b c d", func(m *amqp.Message) { m.Properties = &amqp.MessageProperties{GroupID: new("g")} })
	},
	"single-active-consumer": func(p prober) string {
		p.fill("a", "x-single-active-consumer", true)
		worker := p.other()
		active := worker.consume(10)
		active.next()
		standby := p.consume(10)
		p.send(p.queue(), "b c")
		before := report(bodies(active.rest()), bodies(standby.rest()))
		p.must(worker.conn.Close())
		return report(before, bodies(standby.rest()))
	},

	// Limits, expiry and priority

	"drop-head": func(p prober) string {
		p.mustSucceed(p.declare("x-max-length", 3))
		return report(p.send(p.queue(), "a b c d e f"), bodies(p.take()))
	},
	"reject-publish": func(p prober) string {
		p.mustSucceed(p.declareClassic("x-max-length", 3, "x-overflow", "reject-publish"))
		return report(p.send(p.queue(), "a b c d e f"), bodies(p.take()))
	},
	"room-after-one-is-taken": func(p prober) string {
		p.mustSucceed(p.declareClassic("x-max-length", 20, "x-overflow", "reject-publish"))
		filling := p.send(p.queue(), strings.Repeat("x ", 22))
		p.settleEach(1, reject)
		return report(filling, p.count(), p.send(p.queue(), "y"))
	},
	"length-with-unacknowledged": func(p prober) string {
		p.mustSucceed(p.declareClassic("x-max-length", 3, "x-overflow", "reject-publish"))
		c := p.other().consume(10)
		first := p.send(p.queue(), "a b c")
		return report(first, len(c.rest()), p.send(p.queue(), "d e f"))
	},
	"length-in-bytes": func(p prober) string {
		p.mustSucceed(p.declareClassic("x-max-length-bytes", 1000))
		hundredBytes := strings.Repeat("x", 100)
		addProperty := func(m *amqp.Message) { m.ApplicationProperties = fields{"k": hundredBytes} }
		p.send(p.queue(), strings.Repeat(hundredBytes+" ", 15), addProperty)
		return p.count()
	},
	"ttl-of-queue": func(p prober) string {
		p.fill("a", "x-message-ttl", 3000)
		time.Sleep(5 * time.Second)
		p.send(p.queue(), "b")
		return bodies(p.take())
	},
	"ttl-of-queue-while-held": func(p prober) string {
		p.fill("a", "x-message-ttl", 3000)
		c := p.consume(2)
		held := c.next()
		time.Sleep(5 * time.Second)
		p.must(c.AcceptMessage(p.ctx, held))
		p.send(p.queue(), "b")
		return each(c.rest(), func(m *amqp.Message) string {
			return fmt.Sprintf("%s gap=%t", m.GetData(), m.Annotations["x-opt-posthouse-gap"] != nil)
		})
	},
	"ttl-of-message": func(p prober) string {
		p.fill("")
		p.send(p.queue(), "a", func(m *amqp.Message) { m.Header.TTL = 500 * time.Millisecond })
		p.send(p.queue(), "b", func(m *amqp.Message) { m.Header.TTL = time.Minute })
		time.Sleep(2 * time.Second)
		return each(p.take(), func(m *amqp.Message) string {
			return fmt.Sprintf("%s reduced=%t", m.GetData(), m.Header.TTL < time.Minute)
		})
	},
	"absolute-expiry": func(p prober) string {
		p.fill("")
		past := time.Now().Add(-5 * time.Second)
		outcome := p.send(p.queue(), "a", func(m *amqp.Message) { m.Properties = &amqp.MessageProperties{AbsoluteExpiryTime: &past} })
		return report(outcome, bodies(p.take()))
	},
	"priority-of-quorum-queue": func(p prober) string {
		p.mustSucceed(p.declare())
		return orderOfPriorities(p, 1, 4, 9)
	},
	"priority-of-classic-queue": func(p prober) string {
		p.mustSucceed(p.declareClassic("x-max-priority", 20))
		return orderOfPriorities(p, 1, 4, 10, 20, 3)
	},

	// Exchanges and bindings

	"missing-exchange": func(p prober) string { return p.send(p.exchange("k"), "a") },
	"default-exchange": func(p prober) string {
		p.fill("")
		return report(p.send("/exchanges//"+p.name, "a"), p.send("/exchanges/amq.default/"+p.name, "b"))
	},
	"headers-exchange": func(p prober) string { return p.declareExchange(fields{"type": "headers"}) },
	"options-of-exchanges": func(p prober) string {
		return report(
			p.named("1").declareExchange(fields{"type": "direct", "auto_delete": true}),
			p.named("2").declareExchange(fields{"type": "direct", "internal": true}),
			p.named("3").declareExchange(fields{"type": "direct", "arguments": fields{"alternate-exchange": "amq.fanout"}}))
	},
	"binding-between-exchanges": func(p prober) string {
		p.bind("direct")
		binding := fields{"source": "amq.direct", "destination_exchange": p.name, "binding_key": p.name, "arguments": fields{}}
		return p.status("POST", "/bindings", binding)
	},
	"hash-before-the-last-word": func(p prober) string {
		p.bind("topic")
		return p.bindTo(p.name, "#.error")
	},
	"many-bindings": func(p prober) string {
		p.bind("direct")
		var statuses []string
		for key := range 65 {
			statuses = append(statuses, p.bindTo(p.name, fmt.Sprint(key)))
		}
		return summarize(statuses)
	},
	"topic-keys": func(p prober) string {
		p.bind("topic", "a.*", "b.#", "*.c.*")
		return routeKeys(p, "a", "a.b", "a.b.c", "b", "b.x.y", "a.c.d",
			"a.b/c", "a.", "a.*", "b.#", "a.b c", "b.ü", "a.b,c", "b..c", "A.b")
	},
	"direct-keys": func(p prober) string {
		p.bind("direct", "", "a.*", "a/b", "u::v", "#", "$2F")
		return routeKeys(p, "", "a.*", "a.b", "a/b", "u::v", "#", "$2F", "/", "z")
	},
	"routing-of-a-redelivery": func(p prober) string {
		p.bind("direct", "k")
		p.send(p.exchange("k"), "a", setRouting)
		return each(p.settleEach(2, release), routing)
	},
	"routing-of-a-message-sent-by-name": func(p prober) string {
		p.fill("a")
		return each(p.take(), routing)
	},
	"routing-set-by-the-publisher": func(p prober) string {
		p.fill("")
		p.send(p.queue(), "a", setRouting)
		return each(p.take(), routing)
	},
	"unbind": func(p prober) string {
		p.bind("topic", "#")
		return report(
			p.send("/exchanges/"+p.name, "a"), p.send(p.exchange("k"), "b"),
			p.status("DELETE", fmt.Sprintf("/bindings/src=%s;dstq=%[1]s;key=%%23;args=", p.name), nil),
			p.send(p.exchange("k"), "c"), bodies(p.take()))
	},
	"bound-queue-by-name": func(p prober) string {
		p.bind("direct", "k")
		return p.send(p.queue(), "a")
	},
	"bind-a-queue-with-messages": func(p prober) string {
		p.fill("a")
		return p.bindTo("amq.direct", p.name)
	},
	"full-queue-beside-another": func(p prober) string { return overflowBesideAnother(p, "reject-publish") },
	"drop-head-beside-another":  func(p prober) string { return overflowBesideAnother(p, "drop-head") },
	"anonymous-sender": func(p prober) string {
		plain := p.named("plain")
		plain.fill("")
		p.bind("direct", "k")
		return report(sendTo(p, plain.queue()), sendTo(p, p.exchange("k")), sendTo(p, p.exchange("z")), each(p.take(), routing))
	},
	"anonymous-sender-to-nowhere": func(p prober) string { return report(sendTo(p, p.queue()), sendTo(p, p.exchange("k"))) },
	"copies-by-x-cc": func(p prober) string {
		p.bind("direct", "k")
		outcome := p.send(p.exchange("other"), "a", func(m *amqp.Message) { m.Annotations = amqp.Annotations{"x-cc": []any{"k"}} })
		return report(outcome, bodies(p.take()))
	},
	"delete-exchange": func(p prober) string {
		p.bind("direct", "k")
		p.send(p.exchange("k"), "a")
		return report(p.status("DELETE", "/exchanges/"+p.name, nil), p.send(p.exchange("k"), "b") == "accepted", bodies(p.take()))
	},
	"list-bindings": func(p prober) string {
		p.bind("direct", "k")
		return p.status("GET", fmt.Sprintf("/bindings?src=%s&dstq=%[1]s&key=k", p.name), nil)
	},
}

// leaveWithTwoMessages lets a worker leave while it holds two of three messages, and describes what the next consumer gets.
func leaveWithTwoMessages(p prober, leave func(worker prober)) string {
	p.fill("a b c")
	worker := p.other()
	c := worker.consume(2)
	c.next()
	c.next()
	leave(worker)
	time.Sleep(quiet)
	return each(p.take(), redeliveryMarks)
}

// shareOfEachConsumer returns how many of the messages each of several consumers gets, in ascending order.
func shareOfEachConsumer(p prober, count int, credit uint32, bodies string, edits ...func(*amqp.Message)) string {
	p.fill("")
	var consumers []consumer
	for range count {
		consumers = append(consumers, p.other().consume(credit))
	}
	time.Sleep(quiet)
	p.send(p.queue(), bodies, edits...)
	var shares []int
	for _, c := range consumers {
		shares = append(shares, len(c.rest()))
	}
	slices.Sort(shares)
	return report(shares)
}

// orderOfPriorities sends a message with each priority, and returns the priorities in the order of delivery.
func orderOfPriorities(p prober, priorities ...uint8) string {
	for _, priority := range priorities {
		p.send(p.queue(), fmt.Sprint(priority), func(m *amqp.Message) { m.Header.Priority = priority })
	}
	return bodies(p.take())
}

// routeKeys publishes a message with each key, and describes the outcomes and the deliveries.
func routeKeys(p prober, keys ...string) string {
	var outcomes []string
	for _, key := range keys {
		outcomes = append(outcomes, p.send(p.exchange(key), "a"))
	}
	return report(summarize(outcomes), each(p.take(), routing))
}

// setRouting gives a message the annotations that it has when a consumer publishes it again.
func setRouting(m *amqp.Message) {
	m.Annotations = amqp.Annotations{"x-exchange": "earlier", "x-routing-key": "earlier"}
}

// overflowBesideAnother publishes three messages to an exchange with two queues, of which one has room for a single message.
func overflowBesideAnother(p prober, overflow string) string {
	p.bind("fanout", "")
	small := p.named("small")
	p.mustSucceed(small.declareClassic("x-max-length", 1, "x-overflow", overflow))
	return report(small.bindTo(p.name, ""), p.send(p.exchange(""), "a b c"), bodies(p.take()), bodies(small.take()))
}

// sendTo sends a message on a link without a target address.
func sendTo(p prober, address string) string {
	return p.send("", "a", func(m *amqp.Message) { m.Properties = &amqp.MessageProperties{To: &address} })
}
