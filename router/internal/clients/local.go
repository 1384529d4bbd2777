package clients

import (
	"context"
	"net"
	"sync"

	"github.com/posthouse/posthouse/router/common/auth"
	"github.com/posthouse/posthouse/router/endpoint"
)

// Dial returns an in-process connection with the identity of login. It blocks until ServeLocal accepts the connection, or ctx
// ends.
func (srv *Server) Dial(ctx context.Context, login *auth.Login) (net.Conn, error) {
	client, server := net.Pipe()
	select {
	case srv.local <- localConn{server, login}:
		return client, nil
	case <-ctx.Done():
		return nil, ctx.Err()
	}
}

// ServeLocal serves the connections from Dial. It returns when ctx is done and all connections have ended.
func (srv *Server) ServeLocal(ctx context.Context) {
	var wg sync.WaitGroup
	defer wg.Wait()
	for {
		select {
		case c := <-srv.local:
			wg.Go(func() { srv.ServeClient(ctx, c, SchemeAMQP) })
		case <-ctx.Done():
			return
		}
	}
}

// localConn is the router's end of a connection from Dial.
type localConn struct {
	net.Conn
	login *auth.Login
}

// authentication returns settings that give the connection the identity of its login.
func (c localConn) authentication() *endpoint.Authentication {
	return &endpoint.Authentication{
		AllowNoSASL: true,
		Check:       func(_, _, _ string) (string, error) { return c.login.Actor().User, c.login.Revoked() },
	}
}
