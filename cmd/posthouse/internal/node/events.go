package node

import (
	"context"
	"encoding/json"
	"sync"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// events publishes what this node's leaders tell of subscriptions. Whoever tells it waits for nobody: what does not fit into the queue, and what nobody can
// take for a while, is dropped and counted. The log has it all the same.
type events struct {
	node    *Node
	queue   chan admin.Event
	dropped prometheus.Counter
	ctx     context.Context
	cancel  func()
	wg      sync.WaitGroup
}

const (
	eventQueue = 4096
	// eventPatience is how long an event waits while this node does not know whether anybody has subscribed durably.
	eventPatience = 30 * time.Second
	eventRetry    = 100 * time.Millisecond
)

func newEvents(n *Node, registry prometheus.Registerer) *events {
	e := &events{node: n, queue: make(chan admin.Event, eventQueue), dropped: prometheus.NewCounter(prometheus.CounterOpts{
		Namespace: "posthouse", Subsystem: "node", Name: "events_dropped_total", Help: "Events of subscriptions that could not be published. The log has them."})}
	registry.MustRegister(e.dropped)
	e.ctx, e.cancel = context.WithCancel(context.Background())
	return e
}

// tell takes an event. It never blocks.
func (e *events) tell(x admin.Event) {
	select {
	case e.queue <- x:
	default:
		e.dropped.Inc()
	}
}

// begin publishes from now on: the router has its store.
func (e *events) begin() { e.wg.Go(e.run) }

// Close ends it; what waits is dropped.
func (e *events) Close() {
	e.cancel()
	e.wg.Wait()
}

func (e *events) run() {
	for {
		select {
		case <-e.ctx.Done():
			return
		case x := <-e.queue:
			e.publish(x)
		}
	}
}

func (e *events) publish(x admin.Event) {
	body, err := json.Marshal(x)
	if err != nil {
		panic("an event is not JSON: " + err.Error()) // it consists of strings and numbers
	}
	message := amqp.Message{
		Header:                &amqp.Header{Durable: true, Priority: amqp.DefaultPriority},
		Properties:            &amqp.Properties{To: admin.EventsAddress, Subject: x.Event, ContentType: "application/json", CreationTime: amqp.Some(x.Time.UnixMilli())},
		ApplicationProperties: amqp.Map{{Key: "event", Value: x.Event}, {Key: "subscription", Value: x.Subscription}, {Key: "address", Value: x.Address}},
		Data:                  [][]byte{body},
	}
	for began := time.Now(); ; {
		sent, err := e.node.router.Announce(admin.EventsAddress, message.Append(nil))
		if sent {
			return
		}
		if err != nil || time.Since(began) > eventPatience {
			e.dropped.Inc()
			e.node.log.Debug("an event could not be published", "event", x.Event, "subscription", x.Subscription, "error", err)
			return
		}
		select {
		case <-e.ctx.Done():
			return
		case <-time.After(eventRetry):
		}
	}
}
