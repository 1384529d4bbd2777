package admin

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"reflect"
	"strings"
	"time"
)

// HeaderUser is the HTTP header that chooses which user a token from an identity provider (an issuer) logs in as. The header is
// needed only if the token matches several users. [Client] sets the header from Client.User.
const HeaderUser = "Posthouse-User"

// Paths on the admin listener.
const (
	PathNode          = "/v1/node"
	PathCluster       = "/v1/cluster"
	PathMembers       = "/v1/cluster/members"
	PathSubscriptions = "/v1/subscriptions"
	PathQueues        = "/v1/queues"
	PathSearch        = "/v1/search/subscriptions"
	PathMessages      = "/v1/messages"
	PathDeadLetters   = "/v1/dead-letters"
	PathConnections   = "/v1/connections"
	PathLinks         = "/v1/links"
	PathPolicy        = "/v1/policy"
	PathExplain       = "/v1/policy/explain"
	PathRetention     = "/v1/policy/retention"
	PathUsage         = "/v1/policy/users"
	PathNetwork       = "/v1/network"
	PathNetworkPaths  = "/v1/network/paths"
	PathNetworkTrace  = "/v1/network/trace"
	PathTraffic       = "/v1/network/traffic"
	PathRates         = "/v1/network/rates"
	PathOpenAPI       = "/v1/openapi.json"
	PathHealth        = "/healthz"
	PathReady         = "/readyz"
	PathMetrics       = "/metrics"
	PathProfiles      = "/debug/pprof/"
	PathSettings      = "/debug/settings"
	PathLog           = "/debug/log"
	PathConsole       = "/console/"
	PathAMQP          = "/amqp" // AMQP 1.0 over WebSocket
)

// Client calls the admin API of one node. Only URL is required. A Client is safe for concurrent use.
type Client struct {
	// URL is the node's admin listener, such as "http://127.0.0.1:8672".
	URL string
	// Token, if set, is sent as a bearer token, and is either an API token or an issuer's token. With an issuer's token, User may
	// choose which user to log in as. Without Token, User and Password, if set, are sent with HTTP basic authentication.
	Token, User, Password string
	// Timeout limits the duration of each request. For TraceConnection, Timeout limits only the wait for the stream to start. For
	// Backup, Timeout limits each wait for data. Zero means no timeout.
	Timeout time.Duration
	// HTTPClient sends the requests. Nil means http.DefaultClient.
	HTTPClient *http.Client
}

// call performs one operation and decodes its response. req is a request struct, or nil.
func call[Response any](ctx context.Context, c *Client, method, path string, req any) (out Response, err error) {
	data, err := c.read(ctx, method, path, req)
	if err != nil {
		return out, err
	}
	if err := json.Unmarshal(data, &out); err != nil {
		return out, fmt.Errorf("the response from %s is not the expected JSON: %w", c.URL, err)
	}
	return out, nil
}

// Get returns the raw response body of a GET request for a path such as [PathMetrics]. The path may include a query string.
func (c *Client) Get(ctx context.Context, path string) ([]byte, error) {
	return c.read(ctx, http.MethodGet, path, nil)
}

// read returns the whole body of a successful response, within c.Timeout.
func (c *Client) read(ctx context.Context, method, path string, req any) ([]byte, error) {
	if c.Timeout != 0 {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, c.Timeout)
		defer cancel()
	}
	body, err := c.send(ctx, method, path, req)
	if err != nil {
		return nil, err
	}
	defer body.Close()
	data, err := io.ReadAll(body)
	if err != nil {
		return nil, fmt.Errorf("read the response from %s: %w", c.URL, err)
	}
	return data, nil
}

// send sends a request, and returns the body of a successful response. The caller must close the body.
func (c *Client) send(ctx context.Context, method, path string, req any) (io.ReadCloser, error) {
	r, err := c.newRequest(ctx, method, path, req)
	if err != nil {
		return nil, err
	}
	resp, err := cmp.Or(c.HTTPClient, http.DefaultClient).Do(r)
	if err != nil {
		return nil, err
	}
	if resp.StatusCode/100 == 2 {
		return resp.Body, nil
	}
	defer resp.Body.Close()
	e := &Error{}
	// A body that is not an Error comes from a proxy, or from another kind of server.
	if json.NewDecoder(resp.Body).Decode(e) != nil || e.Message == "" {
		return nil, fmt.Errorf("%s: %s", r.URL.Redacted(), resp.Status)
	}
	return nil, e
}

// newRequest builds an HTTP request from req, which is a request struct or nil. Fields tagged path replace their placeholders in
// path, and non-zero fields tagged query become query parameters. POST, PUT and PATCH send req as JSON.
func (c *Client) newRequest(ctx context.Context, method, path string, req any) (*http.Request, error) {
	query := url.Values{}
	var body []byte
	if req != nil {
		v := reflect.ValueOf(req)
		for _, f := range reflect.VisibleFields(v.Type()) {
			value := v.FieldByIndex(f.Index)
			if name := f.Tag.Get("path"); name != "" {
				path = strings.Replace(path, "{"+name+"}", escapeSegment(fmt.Sprint(value)), 1)
			} else if name := f.Tag.Get("query"); name != "" && !value.IsZero() {
				query.Set(name, fmt.Sprint(value))
			}
		}
		if method != http.MethodGet && method != http.MethodDelete {
			var err error
			if body, err = json.Marshal(req); err != nil {
				return nil, err
			}
		}
	}
	r, err := http.NewRequestWithContext(ctx, method, strings.TrimRight(c.URL, "/")+path, bytes.NewReader(body))
	if err != nil {
		return nil, err
	}
	r.URL.RawQuery = cmp.Or(query.Encode(), r.URL.RawQuery)
	if body != nil {
		r.Header.Set("Content-Type", "application/json")
	}
	if c.Token != "" {
		r.Header.Set("Authorization", "Bearer "+c.Token)
		r.Header.Set(HeaderUser, c.User)
	} else if c.User != "" {
		r.SetBasicAuth(c.User, c.Password)
	}
	return r, nil
}

// escapeSegment escapes a path segment. Servers remove the segments "." and ".." unless their dots are escaped too.
func escapeSegment(s string) string {
	if s == "." || s == ".." {
		return strings.Repeat("%2E", len(s))
	}
	return url.PathEscape(s)
}
