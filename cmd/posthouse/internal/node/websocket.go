package node

import (
	"errors"
	"fmt"
	"log/slog"
	"net/http"
	"time"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/httpapi"
	"github.com/posthouse/posthouse/router"
	"github.com/posthouse/posthouse/router/websocket"
)

// webSockets are how clients come by HTTP: on the listener of the API, and on one of their own if there is one.
type webSockets struct {
	listener *websocket.Listener // of the router
	http     *http.Server        // of webClients
}

// upgradeWithin bounds how long a connection to webClients may take to become a WebSocket.
const upgradeWithin = 5 * time.Second

func (n *Node) openWebSockets() {
	at := n.adminListener.Addr()
	if n.webClients != nil {
		at = n.webClients.Addr()
	}
	n.web.listener = websocket.New(at, n.cfg.AMQP.WebSocket.Origins)
	n.web.http = &http.Server{Handler: httpapi.NewWebSocket(n.cfg, n.web.listener), ReadTimeout: upgradeWithin, MaxHeaderBytes: 16 << 10,
		ErrorLog: slog.NewLogLogger(n.log.Handler(), slog.LevelDebug)}
	n.web.http.SetKeepAlivesEnabled(false) // one request, and then it is a WebSocket or closed
}

// serveWebSockets serves webClients until closeWebSockets.
func (n *Node) serveWebSockets() error {
	if n.webClients == nil {
		return nil
	}
	if err := n.web.http.Serve(n.webClients); !errors.Is(err, http.ErrServerClosed) {
		return fmt.Errorf("serve WebSockets: %w", err)
	}
	return nil
}

// closeWebSockets is called when the router has closed all of them.
func (n *Node) closeWebSockets() {
	n.web.http.Close()
	n.web.listener.Wait()
}

// webSocketScheme is how clients name the way over webClients.
func (n *Node) webSocketScheme() string {
	if n.clientCerts != nil {
		return router.SchemeSecureWebSocket
	}
	return router.SchemeWebSocket
}
