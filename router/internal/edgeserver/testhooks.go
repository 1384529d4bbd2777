package edgeserver

// This file exposes internal state to the tests of package router, which drive whole routers. Product code must not use it.

// TestingLen returns the number of attached edges.
func (srv *Server) TestingLen() int { return len(srv.list()) }

// TestingConn returns the connection of an attached edge.
func (srv *Server) TestingConn(edge string) *Conn { return srv.find(edge) }
