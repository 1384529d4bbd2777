package httpapi

import (
	"net"
	"net/http"
	"net/netip"
	"net/url"
	"os"
	"slices"
	"strings"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/config"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// browserGuard keeps web pages from using an operator's browser to reach the admin listener. It detects two attacks:
//
//   - A page sends a cross-site request. The browser marks such a request with the Origin and Sec-Fetch-Site headers.
//   - A page points its own DNS name at the node (DNS rebinding). The request is then same-origin, but the Host header is not a
//     name of the node.
type browserGuard struct {
	hosts   map[string]bool // lower-case names of this node; "*" allows all
	members func() []string // returns the current addresses of the members, whose hosts are allowed too
}

func newBrowserGuard(cfg *config.Config, members func() []string) browserGuard {
	hostname, _ := os.Hostname()
	names := append([]string{"localhost", hostname, cfg.Node, cfg.Admin.Listen, cfg.AMQP.Advertise}, cfg.Admin.Hosts...)
	if self, ok := cfg.Self(); ok {
		names = append(names, self.Raft, self.Router)
	}
	g := browserGuard{hosts: map[string]bool{}, members: members}
	for _, name := range names {
		g.hosts[hostOf(name)] = true
	}
	return g
}

// hostOf returns the canonical host of "host" or "host:port".
func hostOf(address string) string {
	return strings.TrimSuffix(strings.ToLower((&url.URL{Host: address}).Hostname()), ".")
}

// checkHost returns an error unless the request's Host is an IP address or a name of the node. With TLS any name is accepted,
// because the browser would reject the node's certificate for an attacker's name.
func (g browserGuard) checkHost(r *http.Request) error {
	host := hostOf(r.Host)
	if _, err := netip.ParseAddr(host); err == nil || r.TLS != nil || g.hosts[host] || g.hosts["*"] ||
		slices.ContainsFunc(g.members(), func(address string) bool { return hostOf(address) == host }) {
		return nil
	}
	return admin.Errorf(admin.ErrForbidden,
		"host name %.100q is not one of this node's names; use its IP address, or add the name to admin.hosts", host)
}

// checkRequest returns an error if a web page may have sent the API request.
func (g browserGuard) checkRequest(r *http.Request) error {
	if origin := r.Header.Get("Origin"); origin != "" {
		if u, err := url.Parse(origin); err != nil || !strings.EqualFold(u.Host, r.Host) {
			return admin.Errorf(admin.ErrForbidden, "cross-origin request from %.100q refused; web pages cannot call the admin API", origin)
		}
	}
	if site := r.Header.Get("Sec-Fetch-Site"); site == "cross-site" || site == "same-site" {
		return admin.Errorf(admin.ErrForbidden, "%s request refused; web pages cannot call the admin API", site)
	}
	return g.checkHost(r)
}

// checkWebSocket returns an error if a web page may have sent a WebSocket upgrade request through DNS rebinding. Only connections
// to a loopback address are checked, because clients on other machines may use any name for the node. Cross-site requests are
// left to the WebSocket listener, which checks the Origin header.
func (g browserGuard) checkWebSocket(r *http.Request) error {
	if local, ok := r.Context().Value(http.LocalAddrContextKey).(*net.TCPAddr); ok && local.IP.IsLoopback() {
		return g.checkHost(r)
	}
	return nil
}

// checkAdmin applies the check that suits the path of a request to the admin listener.
func (g browserGuard) checkAdmin(r *http.Request) error {
	switch r.URL.Path {
	case admin.PathHealth, admin.PathReady, admin.PathMetrics:
		return nil // These paths are read-only, and probes and scrapers use names that the node cannot know.
	case admin.PathAMQP, "/":
		return g.checkWebSocket(r)
	}
	// Allow a cross-site request that opens a console page, so that other sites can link to the console. That is safe, because
	// the other site cannot read the page, and a GET changes nothing.
	if strings.HasPrefix(r.URL.Path+"/", admin.PathConsole) && r.Method == http.MethodGet && r.Header.Get("Sec-Fetch-Dest") == "document" {
		return g.checkHost(r)
	}
	return g.checkRequest(r)
}

func guarded(check func(*http.Request) error, next http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if err := check(r); err != nil {
			writeError(w, err)
			return
		}
		next.ServeHTTP(w, r)
	})
}
