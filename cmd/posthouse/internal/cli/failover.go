package cli

// A target can have several nodes. A command chooses one before it sends its first request, and stays with it. So a request is
// never repeated at another node, where a purge or a publish could take effect a second time. Only the commands that watch the
// cluster, which change nothing, move on when their node fails.

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"net/url"
	"sync/atomic"
	"time"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/waypoint/admin"
)

const (
	// nodeTimeout is how long a node may take to respond while there are others to try.
	nodeTimeout = 3 * time.Second
	// probeStagger is the head start of each node over the next. A host that is down may not even refuse the connection.
	probeStagger = 200 * time.Millisecond
)

// chooseNode returns a node that is ready, preferably an early one. Without one it returns the first that responds, which can
// still explain the outage, or else nil. The readiness check needs the login of client.
func chooseNode(ctx context.Context, client admin.Client, nodes []*url.URL) *url.URL {
	ctx, cancel := context.WithTimeout(ctx, nodeTimeout+time.Duration(len(nodes))*probeStagger)
	defer cancel()
	type result struct {
		index int
		err   error
	}
	results := make(chan result, len(nodes))
	for i, node := range nodes {
		go func() {
			sleep(ctx, time.Duration(i)*probeStagger)
			probe := client
			probe.URL = node.String()
			results <- result{i, probe.Ready(ctx)}
		}()
	}
	responding := len(nodes)
	for range nodes {
		r := <-results
		// A user who may not check readiness would learn no more from the other nodes.
		if r.err == nil || errors.Is(r.err, admin.ErrForbidden) {
			return nodes[r.index]
		}
		if isError[*admin.Error](r.err) {
			responding = min(responding, r.index)
		}
	}
	if responding == len(nodes) {
		return nil
	}
	return nodes[responding]
}

// roam makes c.admin choose another node after a request has got no response. Only a command that changes nothing may call it.
func (c *common) roam() {
	if len(c.target.nodes) < 2 {
		return
	}
	transport := &roamingTransport{direct: *c.admin, nodes: c.target.nodes}
	transport.current.Store(c.target.url)
	client := *c.admin.HTTPClient
	client.Transport = transport
	c.admin.HTTPClient = &client
}

// roamingTransport sends each request to the current node. The caller polls, so a request that fails is not repeated.
type roamingTransport struct {
	direct  admin.Client
	nodes   []*url.URL
	current atomic.Pointer[url.URL] // nil if the last request has failed
}

func (t *roamingTransport) RoundTrip(r *http.Request) (*http.Response, error) {
	node := t.current.Load()
	if node == nil {
		if node = chooseNode(r.Context(), t.direct, t.nodes); node == nil {
			node = t.nodes[0] // for its error
		}
		t.current.Store(node)
	}
	r = r.Clone(r.Context())
	r.URL.Host = node.Host
	r.Host = node.Host
	response, err := t.direct.HTTPClient.Transport.RoundTrip(r)
	if err != nil || response.StatusCode == http.StatusServiceUnavailable {
		t.current.CompareAndSwap(node, nil)
	}
	return response, err
}

// dial connects over AMQP to the first of the target's nodes that takes clients, and logs in.
func (c *common) dial(ctx context.Context, containerID string) (*goamqp.Conn, error) {
	if len(c.target.nodes) < 2 {
		return c.dialNode(ctx, c.target, containerID)
	}
	var failures []error
	for i, node := range c.target.nodes {
		t := *c.target
		t.url = node
		t.nodes = nil // each error is about one node
		try := c.tryNode
		if i == len(c.target.nodes)-1 {
			try = c.dialNode // the last node gets the rest of --timeout
		}
		conn, err := try(ctx, &t, containerID)
		if err == nil {
			return conn, nil
		}
		failures = append(failures, err)
		if ctx.Err() != nil {
			break
		}
	}
	return nil, errors.Join(failures...)
}

// tryNode is dialNode within nodeTimeout. It also fails at a drained node, which closes a connection right after opening it.
func (c *common) tryNode(ctx context.Context, t *target, containerID string) (*goamqp.Conn, error) {
	ctx, cancel := context.WithTimeout(ctx, nodeTimeout)
	defer cancel()
	conn, err := c.dialNode(ctx, t, containerID)
	if err != nil {
		return nil, err
	}
	session, err := conn.NewSession(ctx, nil)
	if err == nil {
		err = session.Close(ctx)
	}
	if err != nil {
		conn.Close()
		return nil, fmt.Errorf("connect to %s: %w", t.url, err)
	}
	return conn, nil
}
