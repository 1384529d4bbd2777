package node

import (
	"log/slog"
	"net/http"
	"time"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/httpapi"
	"github.com/posthouse/posthouse/router"
	"github.com/posthouse/posthouse/router/websocket"
)

// webSockets accepts AMQP over WebSocket, on the admin listener and on amqp.websocket.listen if that is set.
type webSockets struct {
	listener *websocket.Listener // upgrades requests and passes the connections to the router
	http     *http.Server        // serves Node.webListener
}

// upgradeTimeout bounds how long a connection to amqp.websocket.listen may take to become a WebSocket.
const upgradeTimeout = 5 * time.Second

func (n *Node) openWebSockets() {
	at := n.adminListener.Addr()
	if n.webListener != nil {
		at = n.webListener.Addr()
	}
	n.web.listener = websocket.New(at, n.cfg.AMQP.WebSocket.Origins)
	n.web.http = &http.Server{Handler: httpapi.NewWebSocket(n.cfg, n.members.addresses, n.web.listener),
		ReadTimeout: upgradeTimeout, MaxHeaderBytes: 16 << 10, MaxHeaderValueCount: maxHeaderValues,
		ErrorLog: slog.NewLogLogger(n.log.Handler(), slog.LevelDebug)}
	n.web.http.SetKeepAlivesEnabled(false) // after one request, a connection is either upgraded or closed
}

// closeWebSockets stops the server. The router must have closed all WebSocket connections.
func (n *Node) closeWebSockets() {
	n.web.http.Close()
	n.web.listener.Wait()
}

// webSocketScheme returns the URL scheme of amqp.websocket.listen.
func (n *Node) webSocketScheme() string {
	if n.clientCerts != nil {
		return router.SchemeSecureWebSocket
	}
	return router.SchemeWebSocket
}
