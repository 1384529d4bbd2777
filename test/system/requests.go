package system

import (
	"context"
	"errors"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/endpoint/endpointtest"
)

// respond answers the requests to the service's balanced address.
func (a actor) respond(ctx context.Context) {
	a.repeat(ctx, func() {
		c, err := a.connect(ctx, a.plan.sender(), a.anyNode(), nil)
		if err != nil {
			return
		}
		defer c.Abort()
		attached := a.history.now()
		_ = c.serve(ctx, a.plan.serviceAddress()) // it ends only with an error
		c.noteLinkEnd(linkEnd{link: period{began: attached}})
	})
}

func (c *client) serve(ctx context.Context, address string) error {
	in, err := c.Receiver(ctx, amqp.Attach{Source: &amqp.Source{Address: address}}, maxPrefetch)
	if err != nil {
		return err
	}
	out, err := c.Sender(ctx, "")
	if err != nil {
		return err
	}
	for {
		request, err := in.Receive(ctx)
		if err != nil {
			return err
		}
		id := request.Properties.MessageID.(uint64)
		if isUnmarked := request.Header == nil || request.Header.FirstAcquirer; isUnmarked {
			c.history.record(func() { c.history.calls[id].served++ })
		}
		reply := &amqp.Message{Properties: &amqp.Properties{To: request.Properties.ReplyTo, CorrelationID: id}, Value: "reply"}
		if _, err := out.Send(ctx, &endpoint.Outgoing{Tail: reply.Append(nil)}); err != nil {
			return err
		}
		request.Settle(amqp.Accepted{})
	}
}

// request calls the service again and again, with a temporary queue for the replies.
func (a actor) request(ctx context.Context) {
	a.repeat(ctx, func() {
		c, err := a.connect(ctx, a.plan.sender(), a.anyNode(), nil)
		if err != nil {
			return
		}
		defer c.Abort()
		attached := a.history.now()
		c.Timeout = minPatience
		if a.call(ctx, c) != nil {
			c.noteLinkEnd(linkEnd{link: period{began: attached}})
		}
	})
}

func (a actor) call(ctx context.Context, c *client) error {
	replies, err := c.Receiver(ctx, amqp.Attach{Source: &amqp.Source{Dynamic: true}}, maxPrefetch)
	if err != nil {
		return err
	}
	out, err := c.Sender(ctx, a.plan.serviceAddress())
	if err != nil {
		return err
	}
	link := a.history.newLink()
	for left := 1 + a.IntN(30); left > 0 && sleep(ctx, a.between(0, time.Second)); left-- {
		properties := &amqp.Properties{ReplyTo: replies.Link.Remote().Source.Address}
		a.history.record(func() {
			id := len(a.history.calls)
			properties.MessageID = uint64(id)
			a.history.calls = append(a.history.calls, &call{id: id, link: link, sent: a.history.now()})
		})
		header := &amqp.Header{Priority: amqp.DefaultPriority, FirstAcquirer: true}
		request := &amqp.Message{Header: header, Properties: properties, Value: "request"}
		if _, err := out.Send(ctx, &endpoint.Outgoing{Tail: request.Append(nil)}); err != nil {
			return err
		}
		reply, err := replies.Receive(ctx)
		if errors.Is(err, endpointtest.ErrTimeout) {
			continue // a fault may lose direct messages
		} else if err != nil {
			return err
		}
		reply.Settle(amqp.Accepted{})
		a.history.record(func() {
			answered := a.history.calls[reply.Properties.CorrelationID.(uint64)]
			answered.replies = append(answered.replies, link)
		})
	}
	return nil
}
