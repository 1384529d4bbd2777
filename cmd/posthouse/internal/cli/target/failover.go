package target

// A target can have several nodes. An admin command chooses one before it sends its first request, and stays with it. So a
// request is never repeated at another node, where a purge could take effect a second time. Only commands whose requests are
// safe to repeat move on when their node fails. For pub and sub, waypoint/client chooses the nodes.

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

// checkReady returns nil if a node is ready. For a user who may not ask that, it is enough that the node accepts the login.
func checkReady(ctx context.Context, client *admin.Client) error {
	if client.User == "" && client.Token == "" {
		return client.Ready(ctx) // an anonymous caller may do everything, or cannot log in
	}
	me, err := client.WhoAmI(ctx)
	if err != nil || !HasLevel(me, auth.Monitor) {
		return err
	}
	return client.Ready(ctx)
}

// EnableFailover makes client, which is from t.OpenAdmin, choose another node after a request has got no response. Only a command
// whose requests are safe to repeat may call it.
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

// failoverTransport sends each request to the current node. The caller polls, so a request that fails is not repeated.
type failoverTransport struct {
	direct  admin.Client
	nodes   []*url.URL
	current atomic.Pointer[url.URL] // nil if the last request has failed
}

func (t *failoverTransport) RoundTrip(r *http.Request) (*http.Response, error) {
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
