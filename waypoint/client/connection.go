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

// connection is one AMQP connection to one node. It never reconnects; the Client creates a new connection instead.
type connection struct {
	node   *node
	tcp    net.Conn
	socket *socket
	amqp   *goamqp.Conn

	// ctx ends when the connection ends. The cause is a *connectionLostError.
	ctx    context.Context
	cancel context.CancelCauseFunc

	// quorumLink monitors the node's health: the node detaches this link when it loses its quorum or starts draining. The field
	// needs no lock, because only the dialing goroutine uses it at first, and only Client.supervise afterwards.
	quorumLink *link
	draining   atomic.Bool

	// sessions is a semaphore whose capacity is the node's amqp.max-sessions. A link holds a slot until the node has confirmed the
	// end of the link's session. With one session too many, go-amqp would close the whole connection.
	sessions chan struct{}

	mu    sync.Mutex
	links map[string]*link // by name; excludes discarded links
}

func newConnection(n *node, tcp net.Conn) *connection {
	c := &connection{node: n, tcp: tcp, links: map[string]*link{}}
	c.ctx, c.cancel = context.WithCancelCause(context.Background())
	return c
}

// abort closes the TCP connection without sending a close frame. Only the first cause is recorded.
func (c *connection) abort(cause error) {
	c.cancel(&connectionLostError{node: c.node.url, cause: cause})
	c.tcp.Close()
}

// close closes the connection gracefully, or aborts it if that takes longer than flushTimeout.
func (c *connection) close(cause error) {
	c.cancel(&connectionLostError{node: c.node.url, cause: cause})
	timer := time.AfterFunc(flushTimeout, func() { c.abort(cause) })
	defer timer.Stop()
	c.amqp.Close()
}

func (c *connection) isOpen() bool { return c.ctx.Err() == nil }

// nodeClosed ends c.ctx when the node has sent a close frame. It implements frameHandler.
func (c *connection) nodeClosed(err *amqp.Error) {
	cause := errNodeClosed
	if err != nil {
		cause = frameError(err)
	}
	c.cancel(&connectionLostError{node: c.node.url, cause: cause})
	// go-amqp answers the close frame and stops reading. If the node never read that answer, go-amqp would not notice, and the
	// connection would stay open. So abort the connection after flushTimeout.
	time.AfterFunc(flushTimeout, func() { c.abort(cause) })
}

// linkEnded ends the named link when the node has detached the link or ended its session. It implements frameHandler.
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

// settledOutOfOrder ends link.inOrder of the named link. It implements frameHandler.
func (c *connection) settledOutOfOrder(name string) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if l := c.links[name]; l != nil {
		l.endInOrder()
	}
}

// errDetached is the cause of a link that has ended without an error.
var errDetached = temporary(errors.New("the link was detached"))

// quorumAddress is the special address that connection.quorumLink receives from.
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
		// The node has refused the link for a reason unrelated to health, such as the user's limit on links, so assume that the
		// node is healthy.
		return nil
	}
	return err
}

// recheckInterval is how often the client polls the health of a node that has refused quorumLink for a reason unrelated to
// health.
const recheckInterval = 5 * time.Second

// awaitHealthChange blocks until the node may no longer be healthy. Call it after checkHealth has succeeded.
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

// link is a sender or a receiver. Each link has its own session, because go-amqp can leave a session unusable when a link of the
// session fails or an attach is interrupted.
type link struct {
	conn     *connection
	name     string
	session  *goamqp.Session
	sender   *goamqp.Sender
	receiver *goamqp.Receiver
	attached time.Time

	// ctx ends when the node ends the link, the connection ends, or end is called. Only the first cause is recorded.
	ctx context.Context
	end context.CancelCauseFunc

	// inOrder ends with ctx, or as soon as a disposition from the node does anything but settle the link's oldest sent messages.
	inOrder    context.Context
	endInOrder context.CancelFunc
}

// attach begins a session and calls open, which attaches a sender or a receiver to the session. The caller must close or discard
// the link.
func (c *connection) attach(ctx context.Context, open func(*link) error) (*link, error) {
	l := &link{conn: c, name: rand.Text()}
	l.ctx, l.end = context.WithCancelCause(c.ctx)
	l.inOrder, l.endInOrder = context.WithCancel(l.ctx)
	if err := c.register(l); err != nil {
		l.end(err)
		return nil, err
	}

	// Begin the session and attach in a goroutine that ignores ctx, so that go-amqp is never interrupted. An interrupted go-amqp
	// can end a session that it never began, which is a protocol error that closes the connection.
	result := make(chan error, 1)
	go func() {
		c.sessions <- struct{}{} // waits only for the sessions of discarded links to end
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

// register adds l to c.links, unless the node allows no further session. The error is like a node's refusal of a link.
func (c *connection) register(l *link) error {
	c.mu.Lock()
	defer c.mu.Unlock()
	if len(c.links) == cap(c.sessions) {
		return newError(string(amqp.ErrCondResourceLimitExceeded), fmt.Sprintf("the connection has reached its limit of %d sessions, and "+
			"each publisher or consumer needs one; close some, use another Client, or raise amqp.max-sessions", cap(c.sessions)), nil)
	}
	c.links[l.name] = l
	return nil
}

// These limits ensure that an attach fits into one frame. No node accepts longer addresses, names or selectors.
const (
	maxTextBytes     = 8 << 10
	maxSelectorBytes = 32 << 10
)

// checkText rejects text that cannot be sent in an attach frame. go-amqp would react to such text by closing the whole
// connection. That looks like an outage, so the client would retry forever.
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

// discard ends the link's session in the background. In AMQP terms, the link is then detached but not closed, so the node keeps
// any durable subscription.
func (l *link) discard() {
	l.end(errDetached)
	l.conn.mu.Lock()
	defer l.conn.mu.Unlock()
	if l.conn.links[l.name] == nil {
		return // already discarded
	}
	delete(l.conn.links, l.name)
	go func() {
		if l.session != nil {
			_ = l.session.Close(context.Background()) // returns when the node answers or the connection ends
		}
		<-l.conn.sessions
	}()
}

// closeReceiver closes and discards a receiving link. It returns nil only if the node has answered the close without an error.
// The node answers only after storing the outcomes that the client has sent on the link, so nil confirms those outcomes.
func (l *link) closeReceiver(ctx context.Context) error {
	defer l.discard()
	// Ignore the result of Close, and wait for l.ctx instead. When the node answers, connection.linkEnded ends l.ctx with the
	// node's error, or with errDetached if there is no error.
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
