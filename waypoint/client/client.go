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

// Client is a connection to a cluster. It uses one node at a time, and fails over to another node when necessary. A Client is
// safe for concurrent use.
type Client struct {
	options Options
	files   credentialFiles
	nodes   []*node

	// ctx ends when the client is closed, or when the nodes refuse the login. Later operations fail with the cause of ctx.
	ctx        context.Context
	cancel     context.CancelCauseFunc
	supervised chan struct{} // closed when supervise, the goroutine that reconnects, has returned
	close      func() error

	ids     messageIDs
	repeats *repeats // nil if the application has set Options.Name
	// These publishers send the messages of Publish, Request and Delivery.Reply, respectively. Each has its own link, to avoid
	// head-of-line blocking: a published message that waits for a quorum must not delay requests, which need no quorum, and a
	// blocked request must not delay the replies that this client sends.
	messagePublisher *Publisher
	requestPublisher *Publisher
	replyPublisher   *Publisher
	replies          replyRouter

	mu        sync.Mutex
	conn      *connection   // the latest connection, which may have ended
	dialErr   error         // the error of the latest attempt to replace conn, or nil
	connected chan struct{} // closed and replaced whenever conn is replaced
	closers   map[io.Closer]struct{}
	closing   bool
}

// Connect connects to one of the nodes in urls, a comma-separated list such as "amqps://a:5671,amqps://b:5671". The default ports
// are 5672 for amqp:// and 5671 for amqps://. options can be nil.
//
// Connect tries each node once, in random order unless [Options.KeepURLOrder] is set, and prefers a node that has a quorum. If no
// node accepts the connection, the error has a line for each node. If the nodes do not know a token's signing key yet, Connect
// retries until ctx ends or, if ctx has no deadline, for [Options.Timeout].
//
// ctx applies to the first connection only. Afterwards the client reconnects indefinitely, and stops only if its login is
// refused. If the password or certificate comes from a file, which may be about to be updated, the client first retries for
// Options.Timeout. With [Options.Token], a refused login never stops the client.
func Connect(ctx context.Context, urls string, options *Options) (*Client, error) {
	if err := checkContext(ctx); err != nil {
		return nil, err
	}
	c := &Client{supervised: make(chan struct{}), connected: make(chan struct{}), closers: map[io.Closer]struct{}{}}
	if options != nil {
		c.options = *options
	}
	if c.options.Name == "" {
		c.repeats = new(repeats)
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
		// Shuffle the whole list, because a failover moves to the next node in the list. With only a random first node, all
		// clients of a failed node would move to the same node.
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
	c.requestPublisher.outbox.repeats = nil // each request has a new ID
	c.replyPublisher = newPublisher(c, "", PublisherOptions{})
	go c.messagePublisher.run(nil)
	go c.requestPublisher.run(nil)
	go c.replyPublisher.run(nil)
	go c.supervise(first.conn, first.err)
	return c, nil
}

// URL returns the URL of the current node, without the user and password. It returns "" while the client is reconnecting.
func (c *Client) URL() string {
	c.mu.Lock()
	defer c.mu.Unlock()
	if !c.conn.isOpen() {
		return ""
	}
	return c.conn.node.url
}

// Close closes the client's publishers and consumers, and then the connection. It waits until published messages have their
// outcomes and acknowledgements are stored, and returns the errors of those steps. Durable subscriptions are not deleted.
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

// registerCloser adds a publisher or a consumer to the set that Close closes. It fails if Close has begun.
func (c *Client) registerCloser(closer io.Closer) error {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.closing {
		return errClientClosed
	}
	c.closers[closer] = struct{}{}
	return nil
}

func (c *Client) unregisterCloser(closer io.Closer) {
	c.mu.Lock()
	defer c.mu.Unlock()
	delete(c.closers, closer)
}

// withTimeout applies Options.Timeout to ctx, unless ctx already has a deadline.
func (c *Client) withTimeout(ctx context.Context) (context.Context, context.CancelFunc) {
	if _, ok := ctx.Deadline(); ok {
		return ctx, func() {}
	}
	return context.WithTimeoutCause(ctx, c.options.Timeout, timeoutError(c.options.Timeout))
}

// connection returns the current connection. During an outage, it waits until the client has reconnected.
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

// outage returns the reason why the client is disconnected, or nil if the client is connected.
func (c *Client) outage() error {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.dialErr != nil {
		return c.dialErr
	}
	return context.Cause(c.conn.ctx)
}

// attach attaches a link on the current connection, using open to create the link's sender or receiver. If an attempt fails and
// retry(err) is true, attach tries again with backoff, until ctx ends.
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
		// Cut the backoff short if the connection ends, because the next attempt uses a new connection.
		if !pause.sleep(ctx, conn.ctx.Done()) {
			return nil, waitError(ctx, err)
		}
	}
}

// The range of the backoff between attempts. maxPause bounds how late a client notices the end of an outage.
const (
	minPause = 100 * time.Millisecond
	maxPause = 2 * time.Second
)

// backoff is an exponential backoff with jitter, so that the clients of a failed node do not all retry at once. The first pause
// is 50 to 100 ms, the second 100 to 200 ms, and so on up to 1 to 2 s.
type backoff struct{ last time.Duration }

// sleep waits for the next pause to pass, or for interrupt to be closed. It returns false if ctx has ended.
func (b *backoff) sleep(ctx context.Context, interrupt <-chan struct{}) bool {
	b.last = min(max(2*b.last, minPause), maxPause)
	select {
	case <-time.After(b.last/2 + rand.N(b.last/2)):
	case <-interrupt:
	case <-ctx.Done():
	}
	return ctx.Err() == nil
}
