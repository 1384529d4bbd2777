package sim

import (
	"bytes"
	"fmt"
	"io"
	"slices"
	"testing"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/amqp/selector"
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/waypoint"
)

// While the link of one shard between two nodes is blocked, the router keeps its lease and publishes to another shard
// at the same node.
func TestBlockedShardBlocksNeitherLeaseNorOtherShards(t *testing.T) {
	bubble(t, func(t *testing.T) {
		c := startStallCluster(t) // a leads meta and shard 3; b leads shard 1
		for waypoint.Slot(c.topic)%3+1 != 3 {
			c.topic += "x"
		}
		consumer := c.consume("b", "billing")
		publisher := c.StartPublisher("b", c.topic)
		c.Await("messages flow", func() bool { return consumer.received() > 2 })

		c.Peers.Block("a", "b", stalledShard)
		for range 10 {
			accepted, received := publisher.accepted.Load(), consumer.received()
			time.Sleep(time.Second)
			if publisher.accepted.Load() == accepted || consumer.received() == received {
				t.Fatal("shard 3 has stopped")
			}
			if d := c.Node("b").Waypoint().Store().PartitionedFor(); d != 0 {
				t.Fatalf("b has had no lease for %v", d)
			}
		}
		publisher.Stop()
		c.checkLedger(consumer)
	})
}

// collector is a consumer that accepts every message and keeps its bytes.
type collector struct {
	*link
	t        *testing.T
	messages [][]byte // guarded by link.mu
}

func (c *stallCluster) collect(node, name, filter string) *collector {
	load := &SubscriberLoad{created: make(chan struct{})}
	x := &collector{link: &link{load: load, ended: make(chan struct{})}, t: c.t}
	x.sub = c.Node(node).Waypoint().Store().Subscribe(store.SubscribeRequest{
		Owner: "o", ContainerID: "c", LinkName: name,
		Source: &amqp.Source{Address: c.topic, Durable: amqp.DurabilityUnsettledState, ExpiryPolicy: amqp.ExpireNever,
			Filter: selector.ResponseFilters(nil, filter)},
	}, x)
	await(c.t, "the subscription "+name, load.created)
	return x
}

func (x *collector) Settled([]store.Handle)     {}
func (x *collector) Unconfirmed([]store.Handle) {}

func (x *collector) Deliver(d store.Delivery) {
	defer d.Buffer.Release()
	message, buf := bytes.NewBuffer(slices.Clone(d.Payload)), make([]byte, d.TailSize)
	read := func() {
		for d.Tail != nil {
			n, err := d.Tail.Read(buf)
			message.Write(buf[:n])
			d.Tail.Written(n)
			if err == io.EOF {
				break
			} else if err != nil {
				x.t.Error(err)
			}
			if n == 0 {
				return
			}
		}
		x.mu.Lock()
		defer x.mu.Unlock()
		x.messages = append(x.messages, message.Bytes())
		x.got++
		x.sub.Outcome(d.Handle, amqp.Accepted{})
	}
	if d.Tail != nil {
		d.Tail.OnReadable(read)
	}
	read()
}

// wholeTail is a store.Tail that has arrived completely.
type wholeTail struct{ rest *bytes.Reader }

// Read returns io.EOF with the last bytes, because a short read without it means that more will arrive.
func (t wholeTail) Read(b []byte) (int, error) {
	n, err := t.rest.Read(b)
	if t.rest.Len() == 0 {
		err = io.EOF
	}
	return n, err
}

func (wholeTail) OnReadable(func()) {}
func (wholeTail) Close()            {}

// Ten subscriptions at node c get the same messages from the leader at b. Each payload crosses the network once.
func TestPayloadCrossesNetworkOncePerNode(t *testing.T) {
	bubble(t, func(t *testing.T) {
		c := startStallCluster(t)
		var consumers []*collector
		for i, filter := range []string{"", "", "", "", "", "", "", "", "n >= 0", "n > -1"} {
			consumers = append(consumers, c.collect("c", fmt.Sprint("s", i), filter))
		}
		var published [][]byte
		publish := func(n, size int) (total int) {
			results := make(answerChan, n)
			for range n {
				m := amqp.Message{ApplicationProperties: amqp.Map{{Key: "n", Value: int64(len(published))}},
					Data: [][]byte{bytes.Repeat([]byte{byte(len(published))}, size)}}
				p := store.Publish{Address: c.topic, Payload: m.Append(nil), Receipt: results}
				published, total = append(published, p.Payload), total+len(p.Payload)
				if head := 64 << 10; size > head {
					p.Payload, p.Tail = p.Payload[:head], wholeTail{bytes.NewReader(p.Payload[head:])}
				}
				c.Node("a").Waypoint().Store().Publish(p)
			}
			for range n {
				if r := await(t, "a result", results); r.Kind != store.Committed {
					t.Fatalf("publish: %+v", r)
				}
			}
			return total
		}
		received := func() int { return c.Peers.Bytes("a", "c") + c.Peers.Bytes("b", "c") + c.Peers.Bytes("c", "c") }
		// expect gives the consumers credit for all published messages, and checks the bytes that they then take.
		expect := func(when string, payloads, copies int) {
			t.Helper()
			before := received()
			for _, x := range consumers {
				x.sub.Credit(0, uint32(len(published)), false)
			}
			for i, x := range consumers {
				c.Await("all messages have arrived", func() bool { return x.received() >= uint64(len(published)) })
				if !slices.EqualFunc(x.messages, published, bytes.Equal) {
					t.Fatalf("%s: subscription %d got other messages than were published", when, i)
				}
			}
			sent := received() - before
			if want := payloads * copies; sent < want || sent > want+payloads/2 {
				t.Errorf("%s: %d bytes of payloads took %d bytes, want %d copies", when, payloads, sent, copies)
			}
		}
		expect("from the cache", publish(50, 4<<10), 1)
		expect("a large message", publish(1, 300<<10), 1)

		// A new leader reads the messages from disk, where each selector has its own copy.
		payloads := publish(50, 4<<10)
		c.Down("b")
		c.Up("b")
		c.Await("the shard has a new leader", func() bool { return c.leaders()[stalledShard] != '-' })
		expect("from disk", payloads, 1)
	})
}
