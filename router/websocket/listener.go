package websocket

import (
	"fmt"
	"net"
	"net/http"
	"slices"
	"strings"
	"sync"

	"github.com/coder/websocket"
)

// Subprotocol is the WebSocket subprotocol that clients must request (section 2.1 of the OASIS AMQP WebSocket Binding).
const Subprotocol = "amqp"

// Listener upgrades HTTP requests to WebSockets and returns them from Accept. It is safe for concurrent use.
type Listener struct {
	addr     net.Addr
	origins  Origins
	accepted chan net.Conn
	closed   chan struct{}
	sockets  sync.WaitGroup

	mu       sync.Mutex
	isClosed bool
}

// New returns a Listener whose Addr is addr. A web page may connect if it comes from the host that it connects to, or if its
// origin matches a pattern in origins.
func New(addr net.Addr, origins Origins) *Listener {
	return &Listener{addr: addr, origins: origins, accepted: make(chan net.Conn), closed: make(chan struct{})}
}

// ServeHTTP upgrades the request, regardless of the path, or responds with an HTTP error. It blocks until Accept takes the
// connection or the Listener closes.
func (l *Listener) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	if status, reason := l.validate(r); status != 0 {
		if status == http.StatusUpgradeRequired {
			w.Header().Set("Connection", "Upgrade")
			w.Header().Set("Upgrade", "websocket")
		}
		http.Error(w, reason, status)
		return
	}
	if !l.begin() {
		http.Error(w, "this node is stopping; connect to another one", http.StatusServiceUnavailable)
		return
	}
	h := &hijacker{ResponseWriter: w}
	// InsecureSkipVerify disables only the library's origin check, which validate has replaced.
	ws, err := websocket.Accept(h, r, &websocket.AcceptOptions{Subprotocols: []string{Subprotocol}, InsecureSkipVerify: true})
	if err != nil {
		l.sockets.Done()
		return // websocket.Accept has written the response
	}
	s := newSocket(ws, h.socket, l.sockets.Done)
	var nc net.Conn = s
	if r.TLS != nil {
		nc = &secureSocket{s, *r.TLS}
	}
	select {
	case l.accepted <- nc:
	case <-l.closed:
		s.closeWith(websocket.StatusGoingAway, "this node is stopping; connect to another one")
	}
}

// validate returns the HTTP status and message with which to refuse a request, or 0 if the request is acceptable. The WebSocket
// library checks the rest of the handshake.
func (l *Listener) validate(r *http.Request) (status int, reason string) {
	if !slices.ContainsFunc(tokens(r.Header, "Upgrade"), func(t string) bool { return strings.EqualFold(t, "websocket") }) {
		return http.StatusUpgradeRequired, "this endpoint accepts AMQP 1.0 over WebSocket, with the subprotocol " + Subprotocol
	}
	if requested := tokens(r.Header, "Sec-WebSocket-Protocol"); !slices.Contains(requested, Subprotocol) {
		return http.StatusBadRequest, fmt.Sprintf("Sec-WebSocket-Protocol is %q; request %s (AMQP 1.0)",
			strings.Join(requested, ", "), Subprotocol)
	}
	if err := l.origins.check(r); err != nil {
		return http.StatusForbidden, err.Error()
	}
	return 0, ""
}

// tokens returns the elements of a comma-separated header.
func tokens(h http.Header, key string) []string {
	var all []string
	for _, line := range h.Values(key) {
		for t := range strings.SplitSeq(line, ",") {
			all = append(all, strings.TrimSpace(t))
		}
	}
	return all
}

// begin counts a new socket. It returns false if the Listener is closed.
func (l *Listener) begin() bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.isClosed {
		return false
	}
	l.sockets.Add(1)
	return true
}

// Accept returns the next connection. A connection over TLS has a ConnectionState method, like *tls.Conn.
func (l *Listener) Accept() (net.Conn, error) {
	select {
	case nc := <-l.accepted:
		return nc, nil
	case <-l.closed:
		return nil, net.ErrClosed
	}
}

// Close makes Accept return net.ErrClosed and refuses further requests. Accepted connections stay open.
func (l *Listener) Close() error {
	l.mu.Lock()
	defer l.mu.Unlock()
	if !l.isClosed {
		l.isClosed = true
		close(l.closed)
	}
	return nil
}

// Wait blocks until the Listener and all its connections are closed, including their close handshakes.
func (l *Listener) Wait() {
	<-l.closed
	l.sockets.Wait()
}

// Addr returns the address that was passed to New.
func (l *Listener) Addr() net.Addr { return l.addr }
