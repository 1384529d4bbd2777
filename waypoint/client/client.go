package client

import (
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"math/rand/v2"
	"slices"
	"sync"
	"time"
)

// Client is a connection to a cluster, through one node at a time. It is safe for concurrent use.
type Client struct {
	options Options
	files   credentialFiles
	nodes   []*node

	// ctx ends when the client is closed, or when the nodes refuse its login. Its cause is the error of later operations.
	ctx        context.Context
	cancel     context.CancelCauseFunc
	supervised chan struct{} // closed when supervise has returned
	close      func() error

	ids messageIDs
	// messagePublisher sends the messages of Publish, calls those of Request, and answers those of Reply. They are separate so that stored
	// messages that wait for a quorum cannot hold up calls, which need none, and requests cannot hold up the replies they wait for.
	messagePublisher *Publisher
	requestPublisher *Publisher
	replyPublisher   *Publisher
	replies          replyRouter

	mu        sync.Mutex
	conn      *connection   // the latest; it may have ended
	dialErr   error         // of the latest attempt to replace conn, or nil
	connected chan struct{} // closed and replaced when conn is
	closers   map[io.Closer]struct{}
	closing   bool
}

// Connect connects to one of the nodes in urls, a comma-separated list such as "amqps://a:5671,amqps://b:5671". The
// default ports are 5672 for amqp:// and 5671 for amqps://. options can be nil.
//
// Connect tries each node once, in random order, and prefers one that has a quorum. If none takes the connection, the
// error has a line for each. Once connected, the client reconnects for as long as it takes, and stops only if its login
// is refused. A login from files is first retried for [Options.Timeout], and one with [Options.Token] without end.
// ctx applies to the first connection only. Within it and Options.Timeout, Connect waits for the nodes to learn a token's key.
func Connect(ctx context.Context, urls string, options *Options) (*Client, error) {
	if err := checkContext(ctx); err != nil {
		return nil, err
	}
	c := &Client{supervised: make(chan struct{}), connected: make(chan struct{}), closers: map[io.Closer]struct{}{}}
	if options != nil {
		c.options = *options
	}
	var err error
	if c.options, err = c.options.withDefaults(); err != nil {
		return nil, err
	}
	c.files.options = c.options
	dialOptions, err := c.files.read()
	if err != nil {
		return nil, err
	}
	if c.nodes, err = parseNodes(urls, dialOptions); err != nil {
		return nil, err
	}
	if !c.options.KeepURLOrder {
		// Unlike a random first node, this also spreads the clients of a node that fails.
		rand.Shuffle(len(c.nodes), func(i, j int) { c.nodes[i], c.nodes[j] = c.nodes[j], c.nodes[i] })
	}
	ctx, cancel := c.withTimeout(ctx)
	defer cancel()
	first := dialFirst(ctx, c.nodes, dialOptions)
	if first.conn == nil {
		return nil, first.err
	}
	c.conn = first.conn
	c.ctx, c.cancel = context.WithCancelCause(context.Background())
	c.close = sync.OnceValue(c.closeAll)
	c.ids.init()
	c.replies.init(c)
	c.messagePublisher = newPublisher(c, "", PublisherOptions{})
	c.requestPublisher = newPublisher(c, "", PublisherOptions{})
	c.requestPublisher.outbox.sendsOnce = true
	c.replyPublisher = newPublisher(c, "", PublisherOptions{})
	go c.messagePublisher.run(nil)
	go c.requestPublisher.run(nil)
	go c.replyPublisher.run(nil)
	go c.supervise(first.conn, first.err)
	return c, nil
}

// URL returns the URL of the node that the client is connected to, without a login, or "" while it reconnects.
func (c *Client) URL() string {
	c.mu.Lock()
	defer c.mu.Unlock()
	if !c.conn.isOpen() {
		return ""
	}
	return c.conn.node.url
}

// Close closes the client's publishers and consumers, and then the connection. So it waits for the outcomes of published
// messages, and until acknowledgements are stored. It returns the errors of those steps. Durable subscriptions stay.
func (c *Client) Close() error {
	return c.close()
}

func (c *Client) closeAll() error {
	c.mu.Lock()
	c.closing = true
	closers := slices.AppendSeq([]io.Closer{c.messagePublisher, c.requestPublisher, c.replyPublisher}, maps.Keys(c.closers))
	c.mu.Unlock()
	errs := make([]error, len(closers))
	var wg sync.WaitGroup
	for i, closer := range closers {
		wg.Go(func() { errs[i] = closer.Close() })
	}
	wg.Wait()
	c.cancel(errClientClosed)
	<-c.supervised
	return errors.Join(errs...)
}

var errClientClosed = fmt.Errorf("the client is %w", ErrClosed)

// registerCloser makes Close close a publisher or a consumer. It fails if Close has begun.
func (c *Client) registerCloser(closer io.Closer) error {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.closing {
		return errClientClosed
	}
	c.closers[closer] = struct{}{}
	return nil
}

// unregisterCloser undoes adopt.
func (c *Client) unregisterCloser(closer io.Closer) {
	c.mu.Lock()
	defer c.mu.Unlock()
	delete(c.closers, closer)
}

// withTimeout bounds ctx by Options.Timeout, unless it has a deadline.
func (c *Client) withTimeout(ctx context.Context) (context.Context, context.CancelFunc) {
	if _, ok := ctx.Deadline(); ok {
		return ctx, func() {}
	}
	return context.WithTimeoutCause(ctx, c.options.Timeout, timeoutError(c.options.Timeout))
}

// connection returns the current connection, and waits for one if there is none.
func (c *Client) connection(ctx context.Context) (*connection, error) {
	for {
		c.mu.Lock()
		conn := c.conn
		connected := c.connected
		c.mu.Unlock()
		if c.ctx.Err() != nil {
			return nil, context.Cause(c.ctx)
		}
		if conn.isOpen() {
			return conn, nil
		}
		select {
		case <-connected:
		case <-c.ctx.Done():
		case <-ctx.Done():
			return nil, waitError(ctx, c.outage())
		}
	}
}

// outage returns the reason for which the client has no connection, or nil if it has one.
func (c *Client) outage() error {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.dialErr != nil {
		return c.dialErr
	}
	return context.Cause(c.conn.ctx)
}

// attach attaches a link, on whichever connection is current. It tries again after each error for which retry returns true,
// until ctx ends.
func (c *Client) attach(ctx context.Context, retry func(error) bool, open func(*link) error) (*link, error) {
	var pause backoff
	for {
		conn, err := c.connection(ctx)
		if err != nil {
			return nil, err
		}
		l, err := conn.attach(ctx, open)
		if err == nil || ctx.Err() != nil || !retry(err) {
			return l, err
		}
		// There is no point in waiting for a node that the client has left.
		if !pause.sleep(ctx, conn.ctx.Done()) {
			return nil, waitError(ctx, err)
		}
	}
}

// The pauses between attempts. The longest one bounds how late a client notices the end of an outage.
const (
	minPause = 100 * time.Millisecond
	maxPause = 2 * time.Second
)

// backoff is a pause that doubles each time. It is partly random, so that the clients of a failed node do not act in step.
type backoff struct{ last time.Duration }

// sleep pauses, or returns early when interrupt is closed. It returns false if ctx has ended.
func (b *backoff) sleep(ctx context.Context, interrupt <-chan struct{}) bool {
	b.last = min(max(2*b.last, minPause), maxPause)
	select {
	case <-time.After(b.last/2 + rand.N(b.last/2)):
	case <-interrupt:
	case <-ctx.Done():
	}
	return ctx.Err() == nil
}
