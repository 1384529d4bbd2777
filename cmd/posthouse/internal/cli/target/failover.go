package target

// A target can have several nodes. An admin command chooses a node before its first request, and then keeps using that node. A
// request is therefore not retried at another node, where a purge, for example, could take effect a second time. Only commands
// whose requests are idempotent fail over, by calling EnableFailover. For pub and sub, waypoint/client chooses the nodes.
//
// chooseNode asks each node whether it is ready (a "probe"). The probes run concurrently, with staggered starts. With three
// nodes, the probes start after 0, 200 and 400 ms, and all time out at 3.6 s (nodeTimeout plus 200 ms per node). If the first
// host is down, the command can use the second node after little more than 200 ms.

import (
	"context"
	"net/http"
	"net/url"
	"sync/atomic"
	"time"

	"github.com/posthouse/posthouse/router/common/auth"
	"github.com/posthouse/posthouse/storage/tick"
	"github.com/posthouse/posthouse/waypoint/admin"
)

const (
	// nodeTimeout is how long a node may take to respond to a probe, when the target has several nodes.
	nodeTimeout = 3 * time.Second
	// probeStagger is the delay between the probes of consecutive nodes. A probe does not wait for the previous probe to fail,
	// because a connection to a host that is down can hang until the timeout.
	probeStagger = 200 * time.Millisecond
)

// chooseNode returns a ready node, preferring the nodes early in the list. If none is ready, it returns the first node that
// responds, which can still explain the outage. If none responds, it returns nil. The probes use the client's login.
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
			tick.Sleep(ctx, time.Duration(i)*probeStagger)
			probe := client
			probe.URL = node.String()
			results <- result{i, checkReady(ctx, &probe)}
		}()
	}
	responding := len(nodes)
	for range nodes {
		r := <-results
		if r.err == nil {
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

// checkReady returns nil if the node is ready. If the user may not query readiness, a successful login is enough.
func checkReady(ctx context.Context, client *admin.Client) error {
	if client.User == "" && client.Token == "" {
		// There is no need to check the roles, because an anonymous caller either has all permissions or cannot log in.
		return client.Ready(ctx)
	}
	me, err := client.WhoAmI(ctx)
	if err != nil || !HasLevel(me, auth.Monitor) {
		return err
	}
	return client.Ready(ctx)
}

// EnableFailover makes client, which must come from t.OpenAdmin, choose a node again after a request gets no response or status
// 503. Only a command whose requests are idempotent may call EnableFailover.
func (t *Target) EnableFailover(client *admin.Client) {
	if len(t.nodes) < 2 {
		return
	}
	transport := &failoverTransport{direct: *client, nodes: t.nodes}
	transport.current.Store(t.URL)
	httpClient := *client.HTTPClient
	httpClient.Transport = transport
	client.HTTPClient = &httpClient
}

// failoverTransport sends each request to the current node. It does not retry a failed request, because the caller polls or
// retries.
type failoverTransport struct {
	direct  admin.Client
	nodes   []*url.URL
	current atomic.Pointer[url.URL] // nil after a failed request, so that the next request chooses a node again
}

func (t *failoverTransport) RoundTrip(r *http.Request) (*http.Response, error) {
	node := t.current.Load()
	if node == nil {
		if node = chooseNode(r.Context(), t.direct, t.nodes); node == nil {
			node = t.nodes[0] // no node responds; report the first node's error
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
