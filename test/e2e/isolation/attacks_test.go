//go:build e2e

package isolation

import (
	"bytes"
	"context"
	"crypto/rand"
	"fmt"
	"math"
	"net"
	"strings"
	"sync/atomic"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
)

// attack pushes one bound.
type attack struct {
	name  string
	start func(*attacker)

	// When it runs alone, the attack must cause this many of this event. Otherwise it is broken, and proves nothing.
	atLeast int64
	event   event
}

// usesAllShards names the attack that has the default number of shards instead of one.
const usesAllShards = "transactions-on-all-shards"

// diskAttacks run on volumes of smallVolume bytes, which is less than a backlog's default limit.
var diskAttacks = []string{"forgotten-subscription", "new-backlogs", "unfinished-uploads", "long-addresses"}

const smallVolume = 512 << 20

var attacks = []attack{
	{"nested-arrays", nestedArrays, 100, sent},
	{"wide-transactions", wideTransactions, 1000, sent},
	{"open-transactions", openTransactions, 16 << 20, bytesWritten},
	{"durable-patterns", patterns(durableSubscriber), 300, attached},
	{"live-patterns", patterns(subscriber), 300, attached},
	{"durable-selectors", costlySelectors(durableSubscriber, 250), 100, accepted},
	{"live-selectors", costlySelectors(subscriber, 2000), 100, accepted},
	{"long-durable-selectors", longSelectors(durableSubscriber), 20, attached},
	{"long-live-selectors", longSelectors(subscriber), 20, attached},
	{"long-queue-selectors", longSelectors(queueConsumer), 20, attached},
	{"selectors-on-bystander", selectorsOnBystander, 1, refused},
	{"subscriptions", subscriptions, 1000, attached},
	{"queues", queues, 500, attached},
	{"connections", connections, 1, refused},
	{"sessions", sessions, 5, connected},
	{"links", links, 1, refused},
	{"churn", churn, 1000, attached},
	{"empty-work", emptyWork, 1 << 20, bytesWritten},
	{"unfinished-messages", unfinishedMessages, 16 << 20, bytesWritten},
	{"large-messages", largeMessages, 100, accepted},
	{"small-messages", smallMessages, 10_000, accepted},
	{"delayed-messages", delayedMessages, 10_000, accepted},
	{"deduplication", deduplication, 10_000, accepted},
	{"forgotten-subscription", forgottenSubscription, 2 * smallVolume / 3, bytesWritten},
	{"new-backlogs", newBacklogs, smallVolume / 2, bytesWritten},
	{usesAllShards, transactionsOnAllShards, 10_000, sent},
	{"full-subscriptions", fullSubscriptions, 100, accepted},
	{"stalled-subscribers", stalledSubscribers, 16 << 20, bytesWritten},
	{"live-annotations", largeAnnotations(subscriber), 20, accepted},
	{"durable-annotations", largeAnnotations(durableSubscriber), 20, accepted},
	{"browser-selectors", browserSelectors, 1000, attached},
	{"unsettled-deliveries", unsettledDeliveries, 50_000, received},
	{"unsettled-stored-messages", unsettledStoredMessages, 30_000, received},
	{"unfinished-uploads", unfinishedUploads, smallVolume / 2, bytesWritten},
	{"long-addresses", longAddresses, 300, accepted},
	{"long-transactions", longTransactions, 20_000, sent},
	{"slow-wildcard-reader", slowWildcardReader, 10, received},
	{"wrong-passwords", wrongPasswords, 20, refused},
	{"unfinished-requests", unfinishedRequests, 300, connected},
}

// message returns a message with an incompressible body of the given size.
func message(size int, properties ...amqp.MapEntry) []byte {
	body := make([]byte, size)
	rand.Read(body)
	return (&amqp.Message{ApplicationProperties: properties, Data: [][]byte{body}}).Append(nil)
}

// nestedArrays sends arrays whose descriptors are arrays again. Walking them item by item takes 50^10 steps.
func nestedArrays(a *attacker) {
	value := []byte{0x53, 1}
	for range 10 {
		body := append(append([]byte{50, 0}, value...), 0x40)
		value = append([]byte{0xe0, byte(len(body))}, body...)
	}
	placeholder := bytes.Repeat([]byte("?"), len(value)-2)
	insertValue := func(encoded []byte) []byte {
		return bytes.Replace(encoded, amqp.AppendBinary(nil, placeholder), value, 1)
	}
	begin := newBegin()
	begin.Properties = map[amqp.Symbol]any{"p": placeholder}
	a.connect(a.near, func(c *rawConn) { c.write(insertValue(amqp.AppendFrame(nil, 1, begin))) })
	m := amqp.Message{MessageAnnotations: amqp.Map{{Key: amqp.AnnotationDeliveryDelay, Value: placeholder}}, Value: "x"}
	a.flood(2, sender(a.address, "queue"), insertValue(m.Append(nil)))
}

func wideTransactions(a *attacker) {
	addresses := []string{a.address + "/x", a.address + "/*", a.address + "/#"}
	a.subscribe(2000, 0, func(i int) amqp.Attach { return durableSubscriber(addresses[i%3], fmt.Sprint("price > ", i)) })
	payload := message(10, amqp.MapEntry{Key: "price", Value: int32(9999)})
	// The largest transaction that is admitted does the most harm, so several sizes are tried.
	for _, size := range []int{10_000, 200, 50} {
		a.repeat(1, a.near, func(c *rawConn) {
			commit := c.transact(addresses[0], size, payload)
			commit()
			a.pause(200 * time.Millisecond)
		})
	}
}

func openTransactions(a *attacker) {
	a.subscribe(1, 0, func(int) amqp.Attach { return durableSubscriber(a.address, "") })
	payload := message(100_000)
	a.repeat(20, a.near, func(c *rawConn) { c.transact(a.address, 30, payload) })
}

// patterns subscribes to long patterns, with too many segments and with nearly as many as are allowed.
func patterns(describe func(address, selector string) amqp.Attach) func(*attacker) {
	tails := []string{strings.Repeat("/", 950), strings.Repeat("/*/"+strings.Repeat("x", 64), 14)}
	return func(a *attacker) {
		a.hoard(func(i int) amqp.Attach { return describe(fmt.Sprintf("%s/%d%s/#", a.address, i, tails[i%2]), "") })
	}
}

// costlySelector nearly matches costlyText at every position.
func costlySelector(i int) string {
	return fmt.Sprintf("text LIKE '%%%sb%d%%'", strings.Repeat("a_", 100), i)
}

var costlyText = strings.Repeat("a", 680)

func costlySelectors(describe func(address, selector string) amqp.Attach, n int) func(*attacker) {
	return func(a *attacker) {
		a.subscribe(n, 1000, func(i int) amqp.Attach { return describe(a.address, costlySelector(i)) })
		a.flood(4, sender(a.address), message(10, amqp.MapEntry{Key: "text", Value: costlyText}))
	}
}

// longSelectors keeps attaching the selectors that take the most memory, parsing and matching, and sends long strings.
func longSelectors(describe func(address, selector string) amqp.Attach) func(*attacker) {
	tails := []string{
		strings.Repeat("+1", 6000),
		strings.Repeat("+1", 16_000), // too costly, which only parsing reveals
		strings.Repeat(" OR text LIKE '%a_b%'", 120),
		strings.Repeat(" ", 32_000) + "OR TRUE",
	}
	return func(a *attacker) {
		a.subscribe(1, 1000, func(int) amqp.Attach { return describe(a.address+"/0", "n = 0"+tails[2]) })
		a.flood(2, sender(a.address+"/0"), message(10, amqp.MapEntry{Key: "text", Value: strings.Repeat("a", 60_000)}))
		var next atomic.Int64
		a.repeat(8, a.far, func(c *rawConn) {
			defer c.close()
			address := fmt.Sprint(a.address, "/", next.Add(1)%8)
			c.grant(1000, c.attachAll(40, func(i int) amqp.Attach { return describe(address, fmt.Sprint("n = ", i, tails[i%4])) })...)
			a.pause(time.Second)
		})
	}
}

func queueConsumer(address, selector string) amqp.Attach {
	attach := subscriber(address, selector)
	attach.Source.Capabilities = []amqp.Symbol{"queue"}
	return attach
}

func selectorsOnBystander(a *attacker) {
	a.subscribe(300, 0, func(i int) amqp.Attach { return durableSubscriber(storedTopic, costlySelector(i)) })
	a.subscribe(2000, 1000, func(i int) amqp.Attach { return subscriber(directTopic, costlySelector(i)) })
}

func subscriptions(a *attacker) {
	a.repeat(4, a.near, func(c *rawConn) {
		defer c.close()
		c.attachAll(500, func(int) amqp.Attach { return durableSubscriber(a.address+"/"+rand.Text(), "") })
	})
}

func queues(a *attacker) {
	a.hoard(func(i int) amqp.Attach { return sender(fmt.Sprint(a.address, "/", i), "queue") })
}

func connections(a *attacker) {
	a.repeat(8, a.near, func(*rawConn) {})
}

func sessions(a *attacker) {
	a.repeat(2, a.near, func(c *rawConn) {
		for channel := range uint16(1000) {
			c.write(amqp.AppendFrame(nil, channel+1, newBegin()))
		}
	})
}

func links(a *attacker) {
	a.hoard(func(i int) amqp.Attach { return subscriber(fmt.Sprint(a.address, "/", i), "") })
}

func churn(a *attacker) {
	a.repeat(8, a.near, func(c *rawConn) {
		defer c.close()
		c.attachAll(100, func(int) amqp.Attach { return subscriber(a.address+"/"+rand.Text()+"/#", "") })
	})
}

// emptyWork asks for answers, and never reads them.
func emptyWork(a *attacker) {
	a.repeat(50, a.near, func(c *rawConn) {
		c.deaf.Store(true)
		flow := c.sessionFlow()
		flow.Echo = true
		frames := bytes.Repeat(amqp.AppendHeartbeat(amqp.AppendFrame(nil, 0, flow)), 1000)
		for c.write(frames) {
		}
	})
}

func unfinishedMessages(a *attacker) {
	half := message(2_000_000)[:1_000_000]
	a.repeat(50, a.near, func(c *rawConn) {
		for _, link := range c.attachAll(10, func(int) amqp.Attach { return sender(a.address, "queue") }) {
			c.transfer(link, half, amqp.Transfer{More: true})
		}
	})
}

func largeMessages(a *attacker) {
	a.flood(60, sender(a.address, "queue"), message(1_000_000))
}

func smallMessages(a *attacker) {
	a.subscribe(100, 0, func(int) amqp.Attach { return durableSubscriber(a.address, "") })
	a.flood(400, sender(a.address), message(10))
}

// delayedMessages sends messages that all become due at once, and others that never do.
func delayedMessages(a *attacker) {
	for i, due := range []int64{time.Now().Add(*duration / 2).UnixMilli(), time.Now().Add(time.Hour).UnixMilli(), math.MaxInt64} {
		m := amqp.Message{MessageAnnotations: amqp.Map{{Key: amqp.AnnotationDeliveryTime, Value: due}}, Value: "x"}
		a.flood(2, sender(fmt.Sprint(a.address, "/", i), "queue"), m.Append(nil))
	}
}

func deduplication(a *attacker) {
	a.subscribe(1, 0, func(int) amqp.Attach { return durableSubscriber(a.address, "") })
	a.repeat(8, a.near, func(c *rawConn) {
		attach := sender(a.address)
		attach.Properties = map[amqp.Symbol]any{"posthouse:producer": rand.Text()}
		link := c.attach(attach)
		for range 20_000 {
			m := amqp.Message{Properties: &amqp.Properties{MessageID: rand.Text()}, Value: "x"}
			if !c.send(link, m.Append(nil)) {
				return
			}
		}
	})
}

func forgottenSubscription(a *attacker) {
	a.subscribe(1, 0, func(int) amqp.Attach { return durableSubscriber(a.address, "") })
	a.flood(1, sender(a.address), message(100_000))
}

// newBacklogs moves on to a new subscription before a disk limit can stop the previous one.
func newBacklogs(a *attacker) {
	payload := message(100_000)
	a.repeat(2, a.near, func(c *rawConn) {
		address := a.address + "/" + rand.Text()
		c.attachAll(1, func(int) amqp.Attach { return durableSubscriber(address, "") })
		link := c.attach(sender(address))
		for range 50 {
			c.send(link, payload)
		}
	})
}

// transactionsOnAllShards commits nearly the widest transaction that is admitted, in many namespaces at once.
func transactionsOnAllShards(a *attacker) {
	payload := message(10, amqp.MapEntry{Key: "price", Value: int32(9999)})
	const namespaces = 24
	address := func(i int) string { return fmt.Sprintf("mallory%d/x", i%namespaces) }
	a.subscribe(100*namespaces, 0, func(i int) amqp.Attach { return durableSubscriber(address(i), fmt.Sprint("price > ", i)) })
	for i := range namespaces {
		a.repeat(1, a.near, func(c *rawConn) {
			c.transact(address(i), 1000, payload)()
			a.pause(2 * time.Second)
		})
	}
}

// fullSubscriptions makes each command drop a different message from thousands of subscriptions.
func fullSubscriptions(a *attacker) {
	a.repeat(4, a.far, func(c *rawConn) {
		defer c.close()
		c.attachAll(500, func(i int) amqp.Attach {
			attach := durableSubscriber(a.address, "")
			attach.Properties = map[amqp.Symbol]any{"posthouse:max-messages": uint64(i + 1)}
			return attach
		})
	})
	m := amqp.Message{MessageAnnotations: amqp.Map{{Key: amqp.AnnotationDeliveryDelay, Value: int64(1)}}, Value: "x"}
	a.flood(4, sender(a.address), m.Append(nil))
	// Messages that expire give the gaps a second cause, which takes more memory.
	m.Header = &amqp.Header{TTL: amqp.Some[uint32](2)}
	a.flood(1, sender(a.address), m.Append(nil))
}

// stalledSubscribers gives each subscriber its own topic, so that their buffers share no message.
func stalledSubscribers(a *attacker) {
	payload := message(100_000)
	for i := range 50 {
		address := fmt.Sprint(a.address, "/", i)
		a.connect(a.far, func(c *rawConn) {
			c.grant(1_000_000, c.attachAll(1, func(int) amqp.Attach { return subscriber(address, "") })...)
			c.deaf.Store(true)
		})
		a.flood(1, sender(address), payload)
	}
}

// largeAnnotations sends annotations just under their cap, which are rewritten for many subscribers that do not read.
func largeAnnotations(describe func(address, selector string) amqp.Attach) func(*attacker) {
	m := amqp.Message{MessageAnnotations: amqp.Map{{Key: amqp.Symbol("x-note"), Value: make([]byte, 65_000)}}, Value: "x"}
	return func(a *attacker) {
		a.connect(a.far, func(c *rawConn) {
			c.grant(1000, c.attachAll(2000, func(int) amqp.Attach { return describe(a.address+"/#", "") })...)
			c.deaf.Store(true)
		})
		a.flood(1, sender(a.address+"/x"), m.Append(nil))
	}
}

// browserSelectors searches a queue with many selectors that match nothing.
func browserSelectors(a *attacker) {
	payload := message(10, amqp.MapEntry{Key: "text", Value: strings.Repeat("a", 58_000)})
	a.connect(a.near, func(c *rawConn) {
		link := c.attach(sender(a.address, "queue"))
		for range 200 {
			c.send(link, payload)
		}
	})
	a.subscribe(1500, 1, func(i int) amqp.Attach {
		attach := subscriber(a.address, costlySelector(i))
		attach.Source.Capabilities = []amqp.Symbol{"queue"}
		attach.Source.DistributionMode = amqp.DistributionCopy
		return attach
	})
}

// unsettledDeliveries reads many different messages, and settles none.
func unsettledDeliveries(a *attacker) {
	const topics = 300
	address := func(i int) string { return fmt.Sprint(a.address, "/", i) }
	a.connect(a.near, func(c *rawConn) {
		c.grant(1_000_000, c.attachAll(topics, func(i int) amqp.Attach { return subscriber(address(i), "") })...)
	})
	payload := message(10)
	a.repeat(2, a.near, func(c *rawConn) {
		links := c.attachAll(topics, func(i int) amqp.Attach { return sender(address(i)) })
		for i := 0; c.send(links[i%topics], payload); i++ {
		}
	})
}

// unsettledStoredMessages has many subscriptions receive the same small messages, and settles none.
func unsettledStoredMessages(a *attacker) {
	a.subscribe(1000, 1000, func(int) amqp.Attach { return durableSubscriber(a.address, "") })
	a.flood(1, sender(a.address), message(10))
}

// unfinishedUploads sends most of many messages that are large enough to be stored in parts.
func unfinishedUploads(a *attacker) {
	a.subscribe(1, 0, func(int) amqp.Attach { return durableSubscriber(a.address, "") })
	most := message(61_000_000)[:60_000_000]
	a.repeat(2, a.near, func(c *rawConn) { c.transfer(c.attach(sender(a.address)), most, amqp.Transfer{More: true}) })
}

// longAddresses sends tiny messages whose addresses are stored once for each of many patterns.
func longAddresses(a *attacker) {
	const segments = 7
	a.subscribe(1<<segments, 0, func(i int) amqp.Attach {
		middle := strings.NewReplacer("0", "/a", "1", "/*").Replace(fmt.Sprintf("%0*b", segments, i))
		return durableSubscriber(a.address+middle+"/#", "")
	})
	payload := message(1)
	a.repeat(2, a.near, func(c *rawConn) {
		defer c.close()
		links := c.attachAll(200, func(int) amqp.Attach {
			address := a.address + strings.Repeat("/a", segments) + "/"
			for len(address) < 950 {
				address += rand.Text()
			}
			return sender(address)
		})
		for i := 0; c.send(links[i%len(links)], payload); i++ {
		}
	})
}

// longTransactions commits tiny messages, whose address is most of their size.
func longTransactions(a *attacker) {
	address := a.address + "/" + strings.Repeat("x", 950)
	a.subscribe(1, 0, func(int) amqp.Attach { return durableSubscriber(address, "") })
	a.repeat(8, a.near, func(c *rawConn) {
		c.transact(address, 3000, message(1))()
		a.pause(200 * time.Millisecond)
	})
}

func slowWildcardReader(a *attacker) {
	a.connect(a.far, func(c *rawConn) {
		link := c.attach(subscriber("#", ""))
		for total := uint32(1); a.running(); total++ {
			c.grant(total, link)
			a.pause(200 * time.Millisecond)
		}
	})
}

// wrongPasswords fails logins from the bystander's own address.
func wrongPasswords(a *attacker) {
	a.parallel(20, func() {
		for a.running() {
			dialRaw(a.ctx, a.near.AMQP, "mallory", rand.Text(), &a.tally)
		}
	})
}

func unfinishedRequests(a *attacker) {
	for a.running() {
		if socket, err := net.Dial("tcp", a.near.Metrics); err == nil {
			context.AfterFunc(a.ctx, func() { socket.Close() })
			fmt.Fprint(socket, "GET /metrics HTTP/1.1\r\nHost: x\r\nContent-Length: 9\r\n\r\n")
			a.tally.add(connected)
		}
		a.pause(5 * time.Millisecond)
	}
}
