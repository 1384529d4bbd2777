package system

import (
	"context"
	"slices"
	"sync/atomic"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/endpoint/endpointtest"
)

// minPatience is the least time for which a client waits for an answer. It exceeds any Latency, so a request cannot
// arrive between the client's next connection and the end of the one that it has given up.
const minPatience = 3 * time.Second

// actor is one goroutine of the workload.
type actor struct {
	*run
	random
}

// client is an actor's connection.
type client struct {
	*endpointtest.Client
	history *history
	user    string
	node    string
	lost    atomic.Pointer[error] // why the node or a failure has ended the first link
}

// sleep waits for d, and reports whether ctx is still active.
func sleep(ctx context.Context, d time.Duration) bool {
	select {
	case <-ctx.Done():
	case <-time.After(d):
	}
	return ctx.Err() == nil
}

// patience returns how long a client waits this time. Some outlast every outage, as stock clients do.
func (a actor) patience() time.Duration {
	if a.chance(50) {
		return 2 * maxOutage
	}
	return a.between(minPatience, 8*time.Second)
}

// interiorNode returns a random node of the hub that supports transactions.
func (a actor) interiorNode() string {
	return pick(a.random, slices.Concat(a.system.Members(), []string{Router}))
}

// anyNode returns a random node of the hub.
func (a actor) anyNode() string {
	if a.chance(25) {
		return Edge
	}
	return a.interiorNode()
}

// connect logs in at a node. properties may be nil.
func (a actor) connect(ctx context.Context, user, node string, properties map[amqp.Symbol]any) (*client, error) {
	ctx, cancel := context.WithTimeout(ctx, minPatience)
	defer cancel()
	socket, err := a.system.Dial(ctx, node)
	if err != nil {
		return nil, err
	}
	login := &endpoint.Credentials{User: user, Password: password}
	c, err := endpointtest.New(ctx, socket, endpoint.Config{ContainerID: user, SASL: login, Properties: properties, CloseTimeout: time.Second})
	if err != nil {
		return nil, err
	}
	c.Timeout = a.patience()
	own := &client{Client: c, history: a.history, user: user, node: node}
	c.OnLinkLost = func(err error) { own.lost.CompareAndSwap(nil, &err) }
	return own, nil
}

// repeat calls work until ctx is done, with the pause that a client makes before it reconnects.
func (a actor) repeat(ctx context.Context, work func()) {
	for sleep(ctx, a.between(10*time.Millisecond, 500*time.Millisecond)) {
		work()
	}
}

// noteLinkEnd records whether the node has ended a link, but not its connection. end describes the client's links.
func (c *client) noteLinkEnd(end linkEnd) {
	lost := c.lost.Load()
	if lost == nil {
		return
	}
	end.user, end.node, end.err = c.user, c.node, *lost
	end.link.ended = c.history.now()
	// A node may end the links of a connection before it closes that, so ask whether the connection still works.
	c.Timeout = minPatience
	if _, err := c.Sender(context.Background(), ""); err == nil {
		c.history.record(func() { c.history.linkEnds = append(c.history.linkEnds, end) })
	}
}

// commit ends a transaction, and records its outcome.
func (c *client) commit(ctx context.Context, open *endpointtest.Transaction, txn *transaction) error {
	c.history.record(func() {
		txn.outcome = unknown
		txn.committed = period{c.history.now(), never}
	})
	err := open.Commit(ctx)
	c.history.record(func() {
		txn.err = err
		switch {
		case err == nil:
			txn.outcome = accepted
		case endpointtest.RolledBack(err):
			txn.outcome = rejected
		default:
			return
		}
		txn.committed.ended = c.history.now()
	})
	if endpointtest.RolledBack(err) {
		return nil
	}
	return err
}

// post sends a new message within a transaction.
func (c *client) post(ctx context.Context, open *endpointtest.Transaction, s *endpointtest.Sender, m *message) error {
	m.node = c.node
	c.history.add(m)
	return open.Send(ctx, s, m.encode())
}
