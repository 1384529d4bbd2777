package rabbitclient

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/url"
	"strings"
	"testing"
	"time"

	"github.com/Azure/go-amqp"
)

const (
	// patience is how long a probe waits for something that should happen.
	patience = 30 * time.Second
	// quiet is how long a probe waits before it concludes that nothing more happens.
	quiet = 1500 * time.Millisecond
)

// fields is the body of a management request or reply, or the arguments in it.
type fields = map[string]any

// prober is a connection that behaves like those of RabbitMQ's clients. It uses go-amqp directly, as RabbitMQ's Go client does,
// because that client hides statuses and credit. Its methods use the probe's own queue and exchange, which have the same name.
type prober struct {
	t       *testing.T
	ctx     context.Context
	server  string
	name    string
	socket  net.Conn
	conn    *amqp.Conn
	session *amqp.Session

	requests *amqp.Sender
	replies  *amqp.Receiver
}

func dial(t *testing.T, server, name string) prober {
	t.Helper()
	ctx, cancel := context.WithTimeout(context.Background(), timeout)
	t.Cleanup(cancel)
	p := prober{t: t, ctx: ctx, server: server, name: name}
	var err error
	p.socket, err = net.Dial("tcp", server)
	p.must(err)
	t.Cleanup(p.crash)
	p.conn, err = amqp.NewConn(ctx, p.socket, &amqp.ConnOptions{HostName: "vhost:/", SASLType: amqp.SASLTypeAnonymous()})
	p.must(err)
	p.session = p.newSession()
	p.attachManagement()
	// go-amqp sends the credit for replies in the background, and RabbitMQ ends the session if a request overtakes that credit.
	if p.status("GET", "/queues/none", nil) == string(amqp.ErrCondPreconditionFailed) {
		return dial(t, server, name)
	}
	return p
}

func (p prober) must(err error) {
	p.t.Helper()
	if err != nil {
		p.t.Fatalf("at %s: %v", p.server, err)
	}
}

// other returns a second connection to the same server.
func (p prober) other() prober { return dial(p.t, p.server, p.name) }

// named returns a prober for another queue and exchange on the same connection. The prefix precedes their name.
func (p prober) named(prefix string) prober {
	p.name = prefix + p.name
	return p
}

// crash ends the connection without a close frame.
func (p prober) crash() { _ = p.socket.Close() }

func (p prober) newSession() *amqp.Session {
	session, err := p.conn.NewSession(p.ctx, nil)
	p.must(err)
	return session
}

func (p prober) queue() string { return "/queues/" + url.PathEscape(p.name) }

func (p prober) exchange(key string) string {
	return "/exchanges/" + p.name + "/" + url.PathEscape(key)
}

// failure describes an error by its AMQP condition, because the servers' texts always differ.
func failure(err error) string {
	if err == nil {
		return "no error"
	}
	if remote, ok := errors.AsType[*amqp.Error](err); ok {
		return string(remote.Condition)
	}
	if errors.Is(err, context.DeadlineExceeded) {
		return "no answer"
	}
	return err.Error()
}

// attachManagement attaches the pair of links for management requests.
func (p *prober) attachManagement() {
	session := p.newSession()
	paired := fields{"paired": true}
	settled := amqp.SenderSettleModeSettled.Ptr()
	var err error
	p.replies, err = session.NewReceiver(p.ctx, "/management", &amqp.ReceiverOptions{
		Name: "pair", Properties: paired, TargetAddress: "/management", RequestedSenderSettleMode: settled,
		SettlementMode: amqp.ReceiverSettleModeFirst.Ptr(), Credit: 100,
	})
	p.must(err)
	p.requests, err = session.NewSender(p.ctx, "/management", &amqp.SenderOptions{
		Name: "pair", Properties: paired, SourceAddress: "/management", SettlementMode: settled,
		RequestedReceiverSettleMode: amqp.ReceiverSettleModeFirst.Ptr(),
	})
	p.must(err)
}

// request returns the status and the body of the reply to a management request. The status is a failure if there is no reply.
func (p prober) request(method, path string, body any) (status string, reply fields) {
	if body == nil {
		body = amqp.Null{}
	}
	properties := &amqp.MessageProperties{MessageID: "1", Subject: &method, To: &path, ReplyTo: new("$me")}
	p.must(p.requests.Send(p.ctx, &amqp.Message{Properties: properties, Value: body}, nil))
	m, err := p.replies.Receive(p.ctx, nil)
	if err != nil {
		return failure(err), nil
	}
	reply, _ = m.Value.(fields)
	return *m.Properties.Subject, reply
}

func (p prober) status(method, path string, body any) string {
	status, _ := p.request(method, path, body)
	return status
}

// declare declares the queue, and returns the status. It is a quorum queue unless the arguments, names and values in turn, say otherwise.
func (p prober) declare(arguments ...any) string {
	all := fields{"x-queue-type": "quorum"}
	for i := 0; i < len(arguments); i += 2 {
		all[arguments[i].(string)] = arguments[i+1]
	}
	return p.status("PUT", p.queue(), fields{"durable": true, "exclusive": false, "auto_delete": false, "arguments": all})
}

// declareClassic is for the probes of arguments that quorum queues lack, or enforce only approximately.
func (p prober) declareClassic(arguments ...any) string {
	return p.declare(append(arguments, "x-queue-type", "classic")...)
}

// fill declares the queue, and sends a message for each word of bodies.
func (p prober) fill(bodies string, arguments ...any) {
	p.t.Helper()
	p.mustSucceed(p.declare(arguments...))
	p.send(p.queue(), bodies)
}

func (p prober) mustSucceed(status string) {
	p.t.Helper()
	if !strings.HasPrefix(status, "2") {
		p.t.Fatalf("at %s: a request that prepares the probe got the status %s", p.server, status)
	}
}

func (p prober) declareExchange(body fields) string {
	return p.status("PUT", "/exchanges/"+p.name, body)
}

// bindTo binds the queue to an exchange, and returns the status.
func (p prober) bindTo(exchange, key string) string {
	return p.status("POST", "/bindings", fields{"source": exchange, "destination_queue": p.name, "binding_key": key, "arguments": fields{}})
}

// bind declares the queue and an exchange of a type, and binds them with each key.
func (p prober) bind(exchangeType string, keys ...string) {
	p.t.Helper()
	p.mustSucceed(p.declareExchange(fields{"type": exchangeType}))
	p.mustSucceed(p.declare())
	for _, key := range keys {
		p.mustSucceed(p.bindTo(p.name, key))
	}
}

// count returns the queue's message_count once earlier outcomes have taken effect, or else the status.
func (p prober) count() string {
	time.Sleep(quiet)
	status, reply := p.request("GET", p.queue(), nil)
	if status != "200" {
		return "status " + status
	}
	return fmt.Sprint(reply["message_count"])
}

func message(body string) *amqp.Message {
	return &amqp.Message{Data: [][]byte{[]byte(body)}, Header: &amqp.MessageHeader{Durable: true, Priority: 4}}
}

// send sends a message for each word of bodies, after applying the edits to it. It returns the outcomes, as in "3 accepted, rejected".
func (p prober) send(address, bodies string, edits ...func(*amqp.Message)) string {
	// The link has its own connection, because RabbitMQ ends the whole session when it refuses a link or a message.
	publisher := p.other()
	defer publisher.crash()
	sender, err := publisher.session.NewSender(p.ctx, address, nil)
	if err != nil {
		return "link refused with " + failure(err)
	}
	var outcomes []string
	for body := range strings.FieldsSeq(bodies) {
		m := message(body)
		for _, edit := range edits {
			edit(m)
		}
		outcomes = append(outcomes, p.outcome(sender, m))
	}
	return summarize(outcomes)
}

func (p prober) outcome(sender *amqp.Sender, m *amqp.Message) string {
	ctx, cancel := context.WithTimeout(p.ctx, patience)
	defer cancel()
	var state amqp.DeliveryState
	receipt, err := sender.SendWithReceipt(ctx, m, nil)
	if err == nil {
		state, err = receipt.Wait(ctx)
	}
	if err != nil {
		return "link ended with " + failure(err)
	}
	return strings.ToLower(strings.TrimPrefix(fmt.Sprintf("%T", state), "*encoding.State"))
}

// summarize joins items, and counts those that repeat.
func summarize(items []string) string {
	var runs []string
	for len(items) > 0 {
		n := 1
		for n < len(items) && items[n] == items[0] {
			n++
		}
		if n == 1 {
			runs = append(runs, items[0])
		} else {
			runs = append(runs, fmt.Sprint(n, " ", items[0]))
		}
		items = items[n:]
	}
	return strings.Join(runs, ", ")
}

// consumer is a receiver of the probe's queue that gets credit only when the probe gives it.
type consumer struct {
	*amqp.Receiver
	p prober
}

func (p prober) consume(credit uint32) consumer {
	r, err := p.session.NewReceiver(p.ctx, p.queue(), &amqp.ReceiverOptions{Credit: -1})
	p.must(err)
	p.must(r.IssueCredit(credit))
	return consumer{r, p}
}

func (c consumer) receiveWithin(wait time.Duration) (*amqp.Message, error) {
	ctx, cancel := context.WithTimeout(c.p.ctx, wait)
	defer cancel()
	return c.Receive(ctx, nil)
}

// next returns a message that must come.
func (c consumer) next() *amqp.Message {
	c.p.t.Helper()
	m, err := c.receiveWithin(patience)
	c.p.must(err)
	return m
}

// rest returns the messages that come until the link is quiet, without settling them.
func (c consumer) rest() (messages []*amqp.Message) {
	for {
		m, err := c.receiveWithin(quiet)
		if errors.Is(err, context.DeadlineExceeded) {
			return messages
		}
		c.p.must(err)
		messages = append(messages, m)
	}
}

// take accepts and returns all messages of the queue.
func (p prober) take() []*amqp.Message {
	c := p.consume(1000)
	messages := c.rest()
	for _, m := range messages {
		p.must(c.AcceptMessage(p.ctx, m))
	}
	p.must(c.Close(p.ctx))
	return messages
}

// A settlement gives a delivery its outcome.
type settlement func(consumer, *amqp.Message) error

func release(c consumer, m *amqp.Message) error { return c.ReleaseMessage(c.p.ctx, m) }

func reject(c consumer, m *amqp.Message) error { return c.RejectMessage(c.p.ctx, m, nil) }

func modify(options amqp.ModifyMessageOptions) settlement {
	return func(c consumer, m *amqp.Message) error { return c.ModifyMessage(c.p.ctx, m, &options) }
}

var fail = modify(amqp.ModifyMessageOptions{DeliveryFailed: true})

// settleEach settles up to limit deliveries in the same way, one at a time, and returns them.
func (p prober) settleEach(limit int, settle settlement) (deliveries []*amqp.Message) {
	c := p.consume(0)
	for range limit {
		p.must(c.IssueCredit(1))
		m, err := c.receiveWithin(2 * quiet)
		if errors.Is(err, context.DeadlineExceeded) {
			break
		}
		p.must(err)
		p.must(settle(c, m))
		deliveries = append(deliveries, m)
	}
	p.must(c.Close(p.ctx))
	return deliveries
}

// each describes every message in the same way.
func each(messages []*amqp.Message, describe func(*amqp.Message) string) string {
	var descriptions []string
	for _, m := range messages {
		descriptions = append(descriptions, describe(m))
	}
	return "[" + strings.Join(descriptions, ", ") + "]"
}

func bodies(messages []*amqp.Message) string {
	return each(messages, func(m *amqp.Message) string { return string(m.GetData()) })
}

// redeliveryMarks describes the fields by which a consumer recognizes a redelivery.
func redeliveryMarks(m *amqp.Message) string {
	return fmt.Sprintf("%s first=%t count=%d", m.GetData(), m.Header.FirstAcquirer, m.Header.DeliveryCount)
}

func routing(m *amqp.Message) string {
	return fmt.Sprintf("exchange %q key %q", m.Annotations["x-exchange"], m.Annotations["x-routing-key"])
}
