package inspect

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"strings"
	"time"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/router/common/auth"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// Publish sends a message over an in-process AMQP connection of the logged-in user, so that the router applies the same
// permissions, policy and limits as to any client.
func (s *Service) Publish(ctx context.Context, login *auth.Login, req admin.PublishRequest) (result admin.PublishResult, err error) {
	if req.Address == "" {
		return result, admin.Errorf(admin.ErrInvalid, "address is required")
	}
	if strings.ContainsFunc(req.ContentType, func(r rune) bool { return r < ' ' || r > '~' }) {
		return result, admin.Errorf(admin.ErrInvalid, "contentType: %q is not ASCII; use a type such as text/plain", req.ContentType)
	}
	result.MessageID = rand.Text()
	m := goamqp.NewMessage([]byte(req.Text))
	m.Header = &goamqp.MessageHeader{Durable: true, Priority: 4}
	m.Properties = &goamqp.MessageProperties{MessageID: result.MessageID, CreationTime: new(time.Now())}
	if req.Subject != "" {
		m.Properties.Subject = &req.Subject
	}
	if req.ContentType != "" {
		m.Properties.ContentType = &req.ContentType
	}
	if len(req.Properties) > 0 {
		m.ApplicationProperties = map[string]any{}
	}
	for key, value := range req.Properties {
		m.ApplicationProperties[key] = value
	}

	sender, disconnect, err := s.attachSender(ctx, login, req.Address)
	if err != nil {
		return result, publishError("not sent", err)
	}
	defer disconnect()
	receipt, err := sender.SendWithReceipt(ctx, m, nil)
	if err != nil && ctx.Err() != nil {
		return result, admin.Errorf(admin.ErrUnavailable,
			"not sent: %q gives no credit; it has no consumer or no quorum, or its publishers are throttled", req.Address)
	} else if err != nil {
		return result, publishError("not sent", err)
	}
	state, err := receipt.Wait(ctx)
	switch state := state.(type) {
	case *goamqp.StateAccepted:
		return result, nil
	case *goamqp.StateRejected:
		return result, publishError("rejected", cmp.Or(state.Error, &goamqp.Error{Description: "the consumer gave no reason"}))
	case *goamqp.StateReleased, *goamqp.StateModified:
		return result, admin.Errorf(admin.ErrConflict, "released: no consumer of %q has accepted the message", req.Address)
	}
	return result, publishError("the outcome is unknown", err)
}

func (s *Service) attachSender(ctx context.Context, login *auth.Login, address string) (_ *goamqp.Sender, disconnect func(), err error) {
	nc, err := s.router.Dial(ctx, login)
	if err != nil {
		return nil, nil, err
	}
	conn, err := goamqp.NewConn(ctx, nc, &goamqp.ConnOptions{
		ContainerID: "admin-api-" + rand.Text()[:8],
		Properties:  map[string]any{"posthouse:outage": "reject"}, // during an outage, fail with the reason instead of timing out
	})
	if err != nil {
		nc.Close()
		return nil, nil, err
	}
	var sender *goamqp.Sender
	session, err := conn.NewSession(ctx, nil)
	if err == nil {
		sender, err = session.NewSender(ctx, address, nil)
	}
	if err != nil {
		conn.Close()
		return nil, nil, err
	}
	return sender, func() { conn.Close() }, nil
}

// publishError converts an error of go-amqp to an *admin.Error. The router's error condition, if any, is preserved.
func publishError(outcome string, err error) error {
	if e, ok := errors.AsType[*goamqp.Error](err); ok {
		return &admin.Error{
			Condition: cmp.Or(string(e.Condition), admin.ErrConflict.Condition),
			Message:   outcome + ": " + truncate(cmp.Or(e.Description, string(e.Condition))),
		}
	}
	if errors.Is(err, context.DeadlineExceeded) {
		err = errNoResponse
	}
	return admin.Errorf(admin.ErrUnavailable, "%s: %v", outcome, err)
}
