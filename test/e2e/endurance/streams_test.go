//go:build e2e

package endurance

import (
	"bufio"
	"context"
	"crypto/rand"
	"crypto/tls"
	"errors"
	"fmt"
	"os/exec"
	"strconv"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/endpoint/endpointtest"
	"github.com/posthouse/posthouse/test/harness/cluster"
	"github.com/posthouse/posthouse/waypoint/client"
)

// streams is the traffic on addresses that exist for the whole run.
type streams struct {
	*workload
	resident *client.Client // stays at the survivor
	roamer   *client.Client // fails over between the other nodes
}

func startStreams(w *workload) {
	connect := func(nodes ...*cluster.Node) *client.Client {
		c, err := w.connect(w.t.Context(), nodes...)
		must(w.t, err)
		w.t.Cleanup(func() { must(w.t, c.Close()) })
		return c
	}
	home := survivor(w.cluster)
	s := streams{workload: w, resident: connect(home), roamer: connect(w.cluster.Others(home)...)}
	s.startEvents()
	s.startJobs()
	s.startFiles()
	s.startTicks()
	s.startCalls()
	s.startTransactions()
	s.startPython()
}

// message returns a message with a random body, so that compression does not hide what a node keeps.
func message(n, size int) client.Message {
	body := make([]byte, size)
	rand.Read(body)
	return client.Message{ID: strconv.Itoa(n), Body: body, Properties: map[string]any{"even": n%2 == 0}}
}

// acknowledge returns a handler that records and acknowledges each delivery.
func acknowledge(k *tracker) func(*client.Delivery) error {
	return func(d *client.Delivery) error {
		k.arrived(d.ID)
		return d.Ack()
	}
}

// startEvents publishes to a topic with two durable subscriptions: one has a pattern, and one a selector.
func (s streams) startEvents() {
	all := s.track("all events")
	even := s.track("selected events")
	s.consume(s.resident, client.Subscription{Address: "events.*", Durable: "all"}, func(d *client.Delivery) error {
		if sent, expected := all.arrived(d.ID); expected {
			s.stored.addSince(sent)
		}
		return d.Ack()
	})
	s.consume(s.roamer, client.Subscription{Address: "events.eu", Durable: "even", Selector: "even = TRUE"}, acknowledge(even))
	s.every(100*time.Millisecond, "publish events", func(ctx context.Context, n int) error {
		m := message(n, 4<<10)
		publish := func() error {
			return all.expect(m.ID, func() error { return s.resident.Publish(ctx, "events.eu", m) })
		}
		if n%2 == 0 {
			return even.expect(m.ID, publish)
		}
		return publish()
	})
}

// startJobs runs a queue with groups, delays and retries. A job that always fails must arrive as a dead letter.
func (s streams) startJobs() {
	jobs := s.track("jobs and dead letters")
	work := func(d *client.Delivery) error {
		failsOnce := d.Subject == "flaky" && d.Attempt == 1
		if failsOnce || d.Subject == "poison" {
			return d.Retry()
		}
		return acknowledge(jobs)(d)
	}
	s.consume(s.resident, client.Subscription{Address: "jobs", Queue: true}, work)
	s.consume(s.roamer, client.Subscription{Address: "jobs", Queue: true}, work)
	s.consume(s.resident, client.Subscription{Address: "dead", Queue: true}, acknowledge(jobs))
	s.every(200*time.Millisecond, "publish jobs", func(ctx context.Context, n int) error {
		m := message(n, 4<<10)
		switch n % 10 {
		case 0:
			m.Subject = "poison"
		case 1:
			m.Subject = "flaky"
		case 2:
			m.Delay = time.Second
		case 3, 4, 5:
			m.Group = fmt.Sprint("group-", n/10)
		}
		return jobs.expect(m.ID, func() error { return s.roamer.Publish(ctx, "jobs", m) })
	})
}

// startFiles sends large messages. They also fill the log to its full size before the early window.
func (s streams) startFiles() {
	files := s.track("files")
	s.consume(s.resident, client.Subscription{Address: "files", Queue: true}, acknowledge(files))
	s.every(3*time.Second, "publish files", func(ctx context.Context, n int) error {
		m := message(n, 2<<20)
		publisher := []*client.Client{s.resident, s.roamer}[n%2]
		return files.expect(m.ID, func() error { return publisher.Publish(ctx, "files", m) })
	})
}

// startTicks publishes to a direct topic, which may lose messages during a fault.
func (s streams) startTicks() {
	ticks := s.track("ticks")
	s.consume(s.roamer, client.Subscription{Address: "ticks.*"}, func(d *client.Delivery) error {
		ticks.progress()
		return d.Ack()
	})
	s.every(100*time.Millisecond, "publish ticks", func(ctx context.Context, n int) error {
		return s.resident.Publish(ctx, fmt.Sprint("ticks.", n/4), message(n, 100))
	})
}

// startCalls answers the requests of all clients, and makes some.
func (s streams) startCalls() {
	s.consume(s.resident, client.Subscription{Address: "calls"}, func(d *client.Delivery) error {
		ctx, cancel := context.WithTimeout(s.consumers.ctx, stepTimeout)
		defer cancel()
		return errors.Join(d.Reply(ctx, client.Message{Body: d.Body}), d.Ack())
	})
	s.every(200*time.Millisecond, "requests", func(ctx context.Context, _ int) error {
		start := time.Now()
		if _, err := s.roamer.Request(ctx, "calls", client.Message{Body: []byte("ping")}); err != nil {
			return err
		}
		s.request.addSince(start)
		return nil
	})
}

// startTransactions publishes orders, each of which must arrive as an invoice.
func (s streams) startTransactions() {
	invoices := s.track("invoices")
	s.consume(s.roamer, client.Subscription{Address: "invoices", Queue: true}, acknowledge(invoices))
	s.consumers.repeat(time.Second, func(int) { s.events.Printf("transactions: %v", s.invoiceOrders(s.consumers.ctx)) })
	s.every(500*time.Millisecond, "publish orders", func(ctx context.Context, n int) error {
		m := message(n, 100)
		return invoices.expect(m.ID, func() error { return s.roamer.Publish(ctx, "orders", m) })
	})
}

// invoiceOrders replaces each order with an invoice in a transaction, until an error. It rolls some transactions back.
func (s streams) invoiceOrders(ctx context.Context) error {
	socket, err := (&tls.Dialer{Config: s.tls}).DialContext(ctx, "tcp", survivor(s.cluster).AMQPS)
	if err != nil {
		return err
	}
	c, err := endpointtest.New(ctx, socket, endpoint.Config{SASL: &endpoint.Credentials{User: user, Password: password}})
	if err != nil {
		return err
	}
	defer c.Abort()
	if err := c.AttachCoordinator(ctx); err != nil {
		return err
	}
	in, err := c.Receiver(ctx, endpointtest.Queue("orders"), 5)
	if err != nil {
		return err
	}
	out, err := c.Sender(ctx, "invoices")
	if err != nil {
		return err
	}
	for n := 1; ; n++ {
		order, err := in.Receive(ctx)
		if err != nil {
			return err
		}
		txn, err := c.Declare(ctx)
		if err != nil {
			return err
		}
		txn.Accept(order)
		invoice := &amqp.Message{Properties: &amqp.Properties{MessageID: order.Properties.MessageID}, Value: "invoice"}
		if err := txn.Send(ctx, out, invoice); err != nil {
			return err
		}
		discharge := txn.Commit
		if n%10 == 0 {
			discharge = txn.Rollback
		}
		if err := discharge(ctx); err != nil {
			return err
		}
	}
}

// startPython publishes to a queue whose consumer is a Proton program. That prints the ID of each message.
func (s streams) startPython() {
	received := s.track("messages for Python")
	// Proton's memory grows with each connection, so each gets a new process.
	s.consumers.repeat(time.Second, func(n int) {
		if err := s.runPython(s.node(n), received); err != nil {
			s.events.Printf("python: %v", err)
		}
	})
	s.every(500*time.Millisecond, "publish for Python", func(ctx context.Context, n int) error {
		m := message(n, 100)
		return received.expect(m.ID, func() error { return s.resident.Publish(ctx, "python", m) })
	})
}

func (s streams) runPython(node *cluster.Node, received *tracker) error {
	const python = "/usr/bin/python3" // Debian's, which has Proton
	worker := exec.CommandContext(s.consumers.ctx, python, "testdata/worker.py", "amqps://"+node.AMQPS, s.caFile, user, password)
	worker.Stderr = s.events.Writer()
	out, err := worker.StdoutPipe()
	if err != nil {
		return err
	}
	if err := worker.Start(); err != nil {
		return err
	}
	lines := bufio.NewScanner(out)
	for lines.Scan() {
		received.arrived(lines.Text())
	}
	return errors.Join(lines.Err(), worker.Wait())
}
