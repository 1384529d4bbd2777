package endpointtest

import (
	"cmp"
	"context"
	"errors"
	"net"
	"sync/atomic"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
)

// Client is a connection with one session. Several goroutines may attach links at once.
type Client struct {
	Conn    *endpoint.Conn
	Session *endpoint.Session
	// Coordinator is the link that declares and discharges transactions. It is nil until AttachCoordinator is called.
	Coordinator *Sender

	// Timeout limits each wait on the client's links, such as the wait for credit or for an outcome. A longer wait fails with
	// ErrTimeout, so a loop does not need a new context for each message. Zero means no limit. Set Timeout before the first
	// attach.
	Timeout time.Duration
	// OnLinkLost, if set, is called with the link's error when the server refuses or ends a link, or a failure ends a link. The
	// function runs on the connection's reader goroutine, and must not block. Set OnLinkLost before the first attach.
	OnLinkLost func(error)

	links  atomic.Int64 // how many link names were generated
	opened chan struct{}
	done   chan struct{}
	err    error // the result of Conn.Run; set before done is closed
}

// Dial connects to host:port over TCP, and is otherwise like [New].
func Dial(ctx context.Context, address string, cfg endpoint.Config) (*Client, error) {
	var dialer net.Dialer
	socket, err := dialer.DialContext(ctx, "tcp", address)
	if err != nil {
		return nil, err
	}
	return New(ctx, socket, cfg)
}

// New waits for the server's open, and begins a session. New takes ownership of socket, even on failure. The default container ID
// is "endpointtest". ctx limits only this call; the caller must end the client with Close or Abort.
func New(ctx context.Context, socket net.Conn, cfg endpoint.Config) (*Client, error) {
	cfg.ContainerID = cmp.Or(cfg.ContainerID, "endpointtest")
	c := &Client{opened: make(chan struct{}), done: make(chan struct{})}
	c.Conn = endpoint.Client(socket, cfg, handler{client: c})
	go func() {
		defer close(c.done)
		c.err = c.Conn.Run(context.Background())
	}()
	select {
	case <-c.opened:
	case <-c.done:
	case <-ctx.Done():
		c.Abort()
		return nil, ctx.Err()
	}
	if c.Conn.Remote() == nil {
		return nil, cmp.Or(c.err, endpoint.ErrClosed)
	}

	session, err := c.Conn.Begin()
	if err != nil {
		// Begin fails if the server closed the connection right after sending open. Wait for the server's reason, in c.err, which
		// says more than err.
		c.Close()
		return nil, errors.Join(c.err, err)
	}
	c.Session = session
	return c, nil
}

// Close closes the connection, and waits for the server's response or for Config.CloseTimeout.
func (c *Client) Close() {
	c.Conn.Close(nil)
	<-c.done
}

// Wait waits until the connection has ended, and returns the result of [endpoint.Conn.Run].
func (c *Client) Wait() error {
	<-c.done
	return c.err
}

// Abort drops the connection, as a crash would. When Abort returns, all links have ended.
func (c *Client) Abort() {
	c.Conn.Abort()
	<-c.done
}

// handler passes the connection's events to the links. The Data of each endpoint link is the corresponding *Sender or *Receiver.
type handler struct {
	endpoint.BaseHandler
	client *Client
}

func linkOf(l endpoint.Link) *link { return l.Data().(interface{ base() *link }).base() }

func (h handler) Opened(*endpoint.Conn, *amqp.Open) { close(h.client.opened) }

func (h handler) Attached(l endpoint.Link) {
	if l.Pending() {
		h.BaseHandler.Attached(l) // refuses a link that the server initiates
		return
	}
	linkOf(l).attached(l.Remote())
}

func (handler) Detached(l endpoint.Link, d endpoint.Detached) {
	// Skip a link that the server initiated. Attached has refused such a link, which therefore has no Data.
	if l.Data() != nil {
		linkOf(l).detached(d)
	}
}

func (handler) Credit(s *endpoint.Sender) { s.Data().(*Sender).credit.raise() }

func (handler) Outcome(s *endpoint.Sender, o *endpoint.Outcome) { s.Data().(*Sender).outcome(o) }

func (handler) Delivered(r *endpoint.Receiver, d *endpoint.Delivery) {
	r.Data().(*Receiver).delivered(r, d)
}

func (handler) SenderState(r *endpoint.Receiver, ref endpoint.DeliveryRef, state amqp.DeliveryState, settled bool) {
	if !settled {
		return
	}
	if confirmation := r.Data().(*Receiver).takeConfirmation(ref); confirmation != nil {
		confirmation <- state
	}
}

func (handler) Drained(r *endpoint.Receiver) { r.Data().(*Receiver).drained.raise() }

func (handler) SenderFlow(r *endpoint.Receiver, properties map[amqp.Symbol]any) {
	r.Data().(*Receiver).senderFlow(properties)
}
