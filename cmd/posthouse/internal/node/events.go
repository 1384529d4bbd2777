package node

import (
	"context"
	"encoding/json"
	"sync"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/storage/tick"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// eventPublisher publishes, on admin.EventsAddress, the subscription events that the Raft leaders on this node report. It never
// blocks a leader: an event that does not fit in the queue, or cannot be published within eventTimeout, is dropped and counted.
// The leaders also log every event, so a dropped event is still in the log.
type eventPublisher struct {
	node    *Node
	queue   chan admin.Event
	dropped prometheus.Counter
	ctx     context.Context
	cancel  func()
	wg      sync.WaitGroup
}

const (
	eventQueueSize = 4096
	// eventTimeout is how long publish retries an event that the router cannot take yet, for example because the router does not
	// know whether admin.EventsAddress has durable subscriptions.
	eventTimeout       = 30 * time.Second
	eventRetryInterval = 100 * time.Millisecond
)

func newEventPublisher(n *Node, registry prometheus.Registerer) *eventPublisher {
	e := &eventPublisher{node: n, queue: make(chan admin.Event, eventQueueSize), dropped: prometheus.NewCounter(prometheus.CounterOpts{
		Namespace: "posthouse", Subsystem: "node", Name: "events_dropped_total",
		Help: "Subscription events that could not be published. They are still logged."})}
	registry.MustRegister(e.dropped)
	e.ctx, e.cancel = context.WithCancel(context.Background())
	return e
}

// enqueue queues an event, or drops the event if the queue is full. It never blocks.
func (e *eventPublisher) enqueue(event admin.Event) {
	select {
	case e.queue <- event:
	default:
		e.dropped.Inc()
	}
}

// start starts publishing. If the node's router uses a message store, Router.SetStore must already have been called.
func (e *eventPublisher) start() { e.wg.Go(e.run) }

// Close stops publishing and discards the queued events.
func (e *eventPublisher) Close() {
	e.cancel()
	e.wg.Wait()
}

func (e *eventPublisher) run() {
	for {
		select {
		case <-e.ctx.Done():
			return
		case event := <-e.queue:
			e.publish(event)
		}
	}
}

func (e *eventPublisher) publish(event admin.Event) {
	body, err := json.Marshal(event)
	if err != nil {
		panic("marshal an event: " + err.Error()) // unreachable: an Event holds only strings, numbers and times
	}
	message := amqp.Message{
		Header: &amqp.Header{Durable: true, Priority: amqp.DefaultPriority},
		Properties: &amqp.Properties{
			To: admin.EventsAddress, Subject: event.Event, ContentType: "application/json", CreationTime: amqp.Some(event.Time.UnixMilli()),
		},
		ApplicationProperties: amqp.Map{
			{Key: "event", Value: event.Event}, {Key: "subscription", Value: event.Subscription}, {Key: "address", Value: event.Address},
		},
		Data: [][]byte{body},
	}
	for start := time.Now(); ; {
		sent, err := e.node.router.Announce(admin.EventsAddress, message.Append(nil))
		if sent {
			return
		}
		if err != nil || time.Since(start) > eventTimeout {
			e.dropped.Inc()
			e.node.log.Debug("cannot publish an event", "event", event.Event, "subscription", event.Subscription, "error", err)
			return
		}
		if !tick.Sleep(e.ctx, eventRetryInterval) {
			return
		}
	}
}
