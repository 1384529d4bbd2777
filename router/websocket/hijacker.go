package websocket

import (
	"bufio"
	"net"
	"net/http"
)

// hijacker records the connection that the WebSocket library takes over from the HTTP server. This package needs that connection
// to set deadlines, which limit how long the library's calls block.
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
