package websocket

import (
	"bufio"
	"net"
	"net/http"
)

// hijacker captures the connection that the WebSocket library hijacks, so that deadlines on the connection can bound the
// library's calls.
type hijacker struct {
	http.ResponseWriter
	socket net.Conn
}

// Hijack implements http.Hijacker.
func (h *hijacker) Hijack() (net.Conn, *bufio.ReadWriter, error) {
	nc, rw, err := http.NewResponseController(h.ResponseWriter).Hijack()
	h.socket = nc
	return nc, rw, err
}
