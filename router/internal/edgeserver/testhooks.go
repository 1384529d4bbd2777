package edgeserver

// This file exposes internal state to the tests of package router, which drive whole routers. Product code must not use it.

// TestingLen returns the number of attached edges.
func (e *Server) TestingLen() int { return len(e.list()) }

// TestingConn returns the connection of an attached edge.
func (e *Server) TestingConn(edge string) *Conn { return e.find(edge) }
