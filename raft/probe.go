package raft

import (
	"context"
	"net"
	"slices"
	"sync"
	"time"

	"github.com/posthouse/posthouse/raft/internal/membership"
	"github.com/posthouse/posthouse/raft/internal/stream"
)

// OccupiedPeers returns the names of the responding peers whose data directory belongs to a cluster or was restored from a
// backup. A restored node cannot form a cluster with such peers. self and cluster are the name and the cluster ID of the local
// node, which is not running. The requests have no effect on the peers, and time out after 5 s.
func OccupiedPeers(ctx context.Context, cluster, self string, peers []Peer, dial func(context.Context, Peer) (net.Conn, error)) []string {
	ctx, cancel := context.WithTimeout(ctx, probeTimeout)
	defer cancel()
	names := make([]string, len(peers))
	var wg sync.WaitGroup
	for i, p := range peers {
		if p.Name == self {
			continue
		}
		wg.Go(func() {
			c, err := dial(ctx, p)
			if err != nil {
				return
			}
			defer c.Close()
			defer context.AfterFunc(ctx, func() { _ = c.Close() })()
			s, err := probe(c, stream.Preamble{Kind: stream.KindControl, Cluster: cluster, From: self + "/probe", To: p.Name})
			if err == nil && !s.Excluded && (s.Membership.Member() || s.Membership.State == membership.StateRestored) {
				names[i] = p.Name
			}
		})
	}
	wg.Wait()
	return slices.DeleteFunc(names, func(name string) bool { return name == "" })
}

const probeTimeout = 5 * time.Second

// probe opens a control stream on c, and returns the peer's status.
func probe(c net.Conn, p stream.Preamble) (s membership.NodeStatus, err error) {
	if _, err := stream.Handshake(c, p); err != nil {
		return s, err
	}
	if err := stream.WriteMessage(c, &membership.NodeStatus{Self: p.From, Probe: true}); err != nil {
		return s, err
	}
	err = stream.ReadMessage(c, &s)
	return s, err
}
