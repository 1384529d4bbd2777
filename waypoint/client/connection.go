package client

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"net"
	"sync"
	"sync/atomic"
	"time"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/router/amqp"
)

// connection is one AMQP connection to one node. It never reconnects; the Client replaces it.
type connection struct {
	node   *node
	tcp    net.Conn
	socket *socket
	amqp   *goamqp.Conn

	// ctx ends when the connection does. Its cause is a *connectionLostError.
	ctx    context.Context
	cancel context.CancelCauseFunc

	// quorumLink is attached while the node has a quorum and is not draining. Only one goroutine uses it at a time: the
	// dialer's, and then the Client's.
	quorumLink *link
	draining   atomic.Bool

	mu    sync.Mutex
	links map[string]*link // by name
}

func newConnection(n *node, tcp net.Conn) *connection {
	c := &connection{node: n, tcp: tcp, links: map[string]*link{}}
	c.ctx, c.cancel = context.WithCancelCause(context.Background())
	return c
}

// abort closes the connection without a word to the node. The first cause counts.
func (c *connection) abort(cause error) {
	c.cancel(&connectionLostError{node: c.node.url, cause: cause})
	c.tcp.Close()
}

// close closes the connection in order, or aborts it if the node does not read.
func (c *connection) close(cause error) {
	c.cancel(&connectionLostError{node: c.node.url, cause: cause})
	timer := time.AfterFunc(flushTimeout, func() { c.abort(cause) })
	defer timer.Stop()
	c.amqp.Close()
}

func (c *connection) isOpen() bool { return c.ctx.Err() == nil }

// nodeClosed implements frameHandler.
func (c *connection) nodeClosed(err *amqp.Error) {
	cause := errNodeClosed
	if err != nil {
		cause = frameError(err)
	}
	c.cancel(&connectionLostError{node: c.node.url, cause: cause})
	// go-amqp answers the close. It reads no more, so it would not notice if the node never read the answer.
	time.AfterFunc(flushTimeout, func() { c.abort(cause) })
}

// linkEnded implements frameHandler.
func (c *connection) linkEnded(name string, err *amqp.Error) {
	c.mu.Lock()
	l := c.links[name]
	c.mu.Unlock()
	switch {
	case l == nil:
	case err == nil:
		l.end(errDetached)
	default:
		l.end(frameError(err))
	}
}

// errDetached is the cause of a link that has ended without an error.
var errDetached = temporary(errors.New("the link was detached"))

// quorumAddress is the source of a link that stays attached only while the node has a quorum and is not draining.
const quorumAddress = "$quorum"

// checkHealth attaches c.quorumLink. It returns nil if the node has a quorum and is not draining, and otherwise the reason.
func (c *connection) checkHealth(ctx context.Context) error {
	l, err := c.attach(ctx, func(l *link) error { return l.openReceiver(quorumAddress, goamqp.ReceiverOptions{Credit: -1}) })
	c.quorumLink = l
	if !c.isOpen() {
		return context.Cause(c.ctx)
	}
	refusal, isRefusal := errors.AsType[*Error](err)
	c.draining.Store(isRefusal && refusal.Reason == "draining")
	if isRefusal && !refusal.lacksQuorum() && !c.draining.Load() {
		return nil // for example, the user has reached its limit of links
	}
	return err
}

// recheckInterval is the time between health checks at a node that does not allow the link to quorumAddress.
const recheckInterval = 5 * time.Second

// awaitHealthChange returns when the node may no longer be healthy, after checkHealth has found that it is.
func (c *connection) awaitHealthChange() {
	if l := c.quorumLink; l != nil {
		<-l.ctx.Done()
		l.discard()
		return
	}
	select {
	case <-c.ctx.Done():
	case <-time.After(recheckInterval):
	}
}

// link is a sender or a receiver. It has a session of its own, because go-amqp can leave a session unusable when one of its
// links fails or an attach is interrupted.
type link struct {
	conn     *connection
	name     string
	session  *goamqp.Session
	sender   *goamqp.Sender
	receiver *goamqp.Receiver
	attached time.Time

	// ctx ends when the node ends the link, the connection ends, or end is called. The first cause counts.
	ctx context.Context
	end context.CancelCauseFunc
}

// attach begins a session and calls open, which attaches a sender or a receiver to it. The caller must close or discard the
// link.
func (c *connection) attach(ctx context.Context, open func(*link) error) (*link, error) {
	l := &link{conn: c, name: rand.Text()}
	l.ctx, l.end = context.WithCancelCause(c.ctx)
	c.mu.Lock()
	c.links[l.name] = l
	c.mu.Unlock()

	// The exchange always runs to its end, even if the caller leaves. Interrupted, go-amqp can end a session that it
	// never began, which is a protocol error that closes the connection.
	result := make(chan error, 1)
	go func() {
		var err error
		if l.session, err = c.amqp.NewSession(context.Background(), nil); err == nil {
			err = open(l)
		}
		result <- err
	}()
	select {
	case err := <-result:
		if err == nil {
			l.attached = time.Now()
			return l, nil
		}
		l.discard()
		if !c.isOpen() {
			return nil, context.Cause(c.ctx)
		}
		return nil, convertError(err)
	case <-ctx.Done():
		go func() {
			<-result //nolint:errcheck // the link is discarded whether or not it has attached
			l.discard()
		}()
		return nil, waitError(ctx, errors.New(c.node.url+" has not answered; it may lack a quorum"))
	}
}

// These keep an attach within a frame. No node accepts longer addresses, names or selectors.
const (
	maxTextBytes     = 8 << 10
	maxSelectorBytes = 32 << 10
)

// checkText refuses a text that cannot be sent in an attach. go-amqp would close the connection for it, with all other links.
// That would look like an outage, so the client would try again and again.
func checkText(field, text string) error {
	if len(text) > maxTextBytes {
		return fmt.Errorf("%s has %d bytes, which no node accepts; shorten it", field, len(text))
	}
	return checkUTF8(field, text)
}

func (l *link) openReceiver(address string, o goamqp.ReceiverOptions) (err error) {
	o.Name = l.name
	l.receiver, err = l.session.NewReceiver(context.Background(), address, &o)
	return err
}

func (l *link) openSender(address string, o goamqp.SenderOptions) (err error) {
	o.Name = l.name
	l.sender, err = l.session.NewSender(context.Background(), address, &o)
	return err
}

func (l *link) isOpen() bool { return l.ctx.Err() == nil }

// discard ends the link's session in the background. That detaches the link without closing it.
func (l *link) discard() {
	l.end(errDetached)
	l.conn.mu.Lock()
	delete(l.conn.links, l.name)
	l.conn.mu.Unlock()
	if l.session != nil {
		go l.session.Close(context.Background()) // returns when the node answers or the connection ends
	}
}

// closeReceiver closes a receiving link and discards it. The node answers when it has stored the link's outcomes. The
// error is nil only if it has answered, without an error.
func (l *link) closeReceiver(ctx context.Context) error {
	defer l.discard()
	// The answer ends l.ctx, and its error is the cause. go-amqp's result adds nothing to that.
	go l.receiver.Close(context.Background())
	select {
	case <-ctx.Done():
		return context.Cause(ctx)
	case <-l.ctx.Done():
	}
	if err := context.Cause(l.ctx); err != errDetached {
		return err
	}
	return nil
}
