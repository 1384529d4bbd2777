package clients

import (
	"maps"
	"slices"

	"github.com/posthouse/posthouse/router/common/account"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/forward/publisher"
)

// This file exposes internal state to the tests that drive whole routers. Product code must not use it.

// TestingServer gives tests access to a Server.
type TestingServer struct{ srv *Server }

// Testing returns the server's test hooks.
func (srv *Server) Testing() TestingServer { return TestingServer{srv} }

// Ledger returns the ledger that charges the clients.
func (t TestingServer) Ledger() *account.Ledger { return t.srv.ledger }

// Connections counts the connections that have opened and have not been cleaned up, separately for edges and for all other peers.
func (t TestingServer) Connections() (edges, others int) {
	for _, x := range t.srv.connections.from(0) {
		if x.client.edge != nil {
			edges++
		} else {
			others++
		}
	}
	return edges, others
}

// TestingPublisher is a snapshot of a publisher.
type TestingPublisher struct {
	publisher.Status
	Link *endpoint.Receiver
}

// Publishers returns a snapshot of each publisher.
func (t TestingServer) Publishers() (all []TestingPublisher) {
	for _, x := range t.srv.connections.from(0) {
		x.client.mu.Lock()
		links := slices.Collect(maps.Keys(x.client.links))
		x.client.mu.Unlock()
		for info := range x.client.work.links {
			i := slices.IndexFunc(links, func(l endpoint.Link) bool { return l.Name() == info.Name })
			if p, ok := info.Data.(*publisher.Publisher); ok && i >= 0 {
				all = append(all, TestingPublisher{p.Status(info), links[i].(*endpoint.Receiver)})
			}
		}
	}
	return all
}
