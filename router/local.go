package router

import (
	"context"
	"net"
	"sync"

	"github.com/posthouse/posthouse/router/common/auth"
	"github.com/posthouse/posthouse/router/endpoint"
)

// Dial returns an in-process client connection for a user who has already logged in through another interface. The
// caller speaks AMQP on it without TLS or SASL, and must close it. The router treats it like any other connection of that
// user. Dial fails only if ctx ends before the router runs.
func (r *Router) Dial(ctx context.Context, login *auth.Login) (net.Conn, error) {
	client, server := net.Pipe()
	select {
	case r.local <- localConn{server, login}:
		return client, nil
	case <-ctx.Done():
		return nil, ctx.Err()
	}
}

// acceptLocal serves the connections from Dial. It returns when ctx is done and all have ended.
func (r *Router) acceptLocal(ctx context.Context) {
	var wg sync.WaitGroup
	defer wg.Wait()
	for {
		select {
		case c := <-r.local:
			wg.Go(func() { r.serveClient(ctx, c, SchemeAMQP) })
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
