package main

import (
	"context"
	"crypto/tls"
	"fmt"
	"sync/atomic"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/endpoint/endpointtest"
)

// amqpCluster is a cluster with an AMQP 1.0 client. Posthouse and RabbitMQ both embed it, so the same code drives both.
type amqpCluster struct {
	servers
	amqp        [3]int                // the nodes' ports
	sasl        *endpoint.Credentials // for connections without TLS; nil skips SASL
	connections int                   // so far; gives each its own container ID
}

// publishTarget describes where and how a publisher's link sends.
type publishTarget struct {
	address    string
	settleMode amqp.SenderSettleMode
	durable    bool // in the header of each message
}

// attach attaches a publishing link. The connection's reader calls confirm with the outcome of each message.
func (t publishTarget) attach(ctx context.Context, c *endpointtest.Client, confirm func(error)) (sendFunc, error) {
	sender, err := c.AttachSender(ctx, amqp.Attach{
		SndSettleMode: t.settleMode, Source: &amqp.Source{}, Target: &amqp.Target{Address: t.address},
	})
	if err != nil {
		return nil, err
	}
	sender.OnOutcome = func(o *endpoint.Outcome) {
		if _, ok := o.State.(amqp.Accepted); ok {
			confirm(nil)
		} else {
			confirm(fmt.Errorf("the outcome is %+v instead of accepted", o.State))
		}
	}
	var prefix []byte // the encoding up to the body; all bodies have the same size
	return func(body []byte) error {
		if prefix == nil {
			header := &amqp.Header{Durable: t.durable, Priority: 4}
			m := amqp.Message{Header: header, Data: [][]byte{body}}
			prefix = m.Append(nil)
			prefix = prefix[:len(prefix)-len(body)]
		}
		_, err := sender.Send(ctx, &endpoint.Outgoing{Prefix: prefix, Tail: body})
		return err
	}, nil
}

// receivers opens a connection with a link for each reader, without credit, and waits until the node has attached all.
func (a *amqpCluster) receivers(node int, readers []*reader, attach func(i int) amqp.Attach) ([]*receiverLink, error) {
	c, err := a.connect(node, len(readers), readers[0].fail)
	if err != nil {
		return nil, err
	}
	links := make([]*receiverLink, len(readers))
	for i, r := range readers {
		link := &receiverLink{reader: r}
		if link.receiver, err = c.StartReceiver(attach(i), endpointtest.ReceiverOptions{OnDelivery: link.take}); err != nil {
			return nil, err
		}
		links[i] = link
	}
	for i, link := range links {
		if _, err := link.receiver.Attached(context.Background()); err != nil {
			return nil, fmt.Errorf("attach link %d of %d: %w", i+1, len(links), err)
		}
	}
	return links, nil
}

// connect opens a connection with room for the given number of links. It calls fail if it loses one of them.
func (a *amqpCluster) connect(node, links int, fail func(error)) (*endpointtest.Client, error) {
	a.connections++
	c, err := a.dial(loopback(a.amqp[node]), endpoint.Config{
		ContainerID: fmt.Sprint("compare-", a.connections), SessionWindow: 1 << 16,
		HandleMax: uint32(links), MaxLinks: links, SASL: a.sasl,
	})
	if err != nil {
		return nil, err
	}
	c.Timeout = timeout
	c.OnLinkLost = func(err error) { fail(fmt.Errorf("the link was detached: %w", err)) }
	a.closers = append(a.closers, c.Close)
	return c, nil
}

// dial uses TLS and logs in if the cluster has credentials.
func (a *amqpCluster) dial(address string, config endpoint.Config) (*endpointtest.Client, error) {
	if a.credentials == nil {
		return endpointtest.Dial(context.Background(), address, config)
	}
	socket, err := tls.Dial("tcp", address, a.credentials.client)
	if err != nil {
		return nil, err
	}
	config.SASL = &endpoint.Credentials{User: loginUser, Password: a.credentials.password}
	return endpointtest.New(context.Background(), socket, config)
}

// receiverLink is a subscriber's link.
type receiverLink struct {
	receiver  *endpointtest.Receiver
	reader    *reader
	ungranted atomic.Int64 // requested messages for which no credit was granted yet
}

func (l *receiverLink) take(r *endpoint.Receiver, d *endpoint.Delivery) {
	batch := r.Conn().Batch()
	if !d.Settled {
		r.Settle(d.Ref, amqp.Accepted{}, batch)
	}
	if l.ungranted.Add(-1) >= 0 {
		r.Grant(1, batch)
	}
	l.reader.receive(d.Message.Bytes())
}

// request lets the link receive n messages, with at most prefetch of them in flight.
func (l *receiverLink) request(n int) {
	credit := min(n, prefetch)
	l.ungranted.Store(int64(n - credit))
	l.receiver.Link.Grant(uint32(credit), nil)
}
