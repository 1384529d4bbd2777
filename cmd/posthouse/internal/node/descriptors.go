package node

import (
	"fmt"
	"slices"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/config"
)

const (
	// processFiles is the number of file descriptors reserved for standard I/O, the Go runtime, the node's standard listeners,
	// and brief reads of certificates and /proc.
	processFiles = 24
	// The store gets a quarter of the open file limit, within these bounds.
	minStoreFiles, maxStoreFiles = 168, 1024
	// minPeerFiles is the minimum number of descriptors that must remain for connections from clients, routers and admin API
	// callers.
	minPeerFiles = 64
	// A member opens raftConnsPerGroup connections to each other member for every Raft group, and routerConnsPerMember
	// connections to that member's router.
	raftConnsPerGroup, routerConnsPerMember = 4, 8
	// plannedMembers is the size of the cluster for which a member reserves descriptors from the start.
	plannedMembers = 7
)

// descriptorBudget divides the process's open file limit among the store and the socket pools. Each pool bounds one kind of
// accepted connection (see sockets.go).
type descriptorBudget struct {
	limit         int
	nodes         int // the number of members that the budget allows for, including this node
	store         int
	raft, members int // connections from other members to the Raft port and to the router port
	clients       int
	routers       int // edges, and routers outside the cluster
	// admin is the size of the pool for idle admin connections. Running admin requests and metrics have separate pools, each half
	// as large.
	admin            int
	clientHandshakes int
	peerHandshakes   int // the size of each of two pools: for the Raft port, and for the router ports
	// handshakeCeiling is the most sockets that a handshake pool may hold, even by borrowing from another pool. 0 means
	// maxHandshakes.
	handshakeCeiling int
}

// adminRequests returns the size of the pool for running admin requests.
func (b descriptorBudget) adminRequests() int { return b.admin / 2 }

// planDescriptors returns the budget with which a node starts. A member sets descriptors aside in case the cluster grows, because
// clients might otherwise hold them all by then. It plans for up to plannedMembers, but spends at most an eighth of the limit on
// members that do not exist yet.
func planDescriptors(cfg *config.Config, limit int) (descriptorBudget, error) {
	configured := len(cfg.Cluster.Nodes)
	for nodes := plannedMembers; nodes > configured && configured > 0; nodes-- {
		if b, err := divideDescriptors(cfg, limit, nodes); err == nil && (nodes-configured)*filesPerMember(cfg) <= limit/8 {
			return b, nil
		}
	}
	return divideDescriptors(cfg, limit, configured)
}

// raftConnsPerMember returns how many connections another member opens to the Raft port.
func raftConnsPerMember(cfg *config.Config) int { return raftConnsPerGroup*(cfg.Cluster.Shards+1) + 2 }

// filesPerMember returns how many descriptors this node needs for each other member: for name lookups, and for connections in
// both directions.
func filesPerMember(cfg *config.Config) int {
	return 4 + 2*(raftConnsPerMember(cfg)+routerConnsPerMember)
}

// divideDescriptors returns the budget for a cluster of the given number of nodes. It first reserves what the node itself needs:
// the store, the cluster's connections in both directions, and DNS lookups. The remainder is divided among the socket pools.
//
// For example, a standalone node with the default settings and a limit of 1,024 reserves 24 descriptors for the process and 256
// for the store. Of the other 744, the admin API and metrics get 92, the handshake pools get 92, and clients get 560.
func divideDescriptors(cfg *config.Config, limit, nodes int) (descriptorBudget, error) {
	b := descriptorBudget{limit: limit, nodes: max(nodes, 1)}
	others := b.nodes - 1
	b.raft = others * raftConnsPerMember(cfg)
	b.members = others * routerConnsPerMember
	fixed := processFiles + 2*len(cfg.Listeners) + 4*len(cfg.Connectors) + others*filesPerMember(cfg)
	need := fixed + minPeerFiles
	if cfg.Waypoint {
		need += minStoreFiles
	}
	if limit < need {
		return b, fmt.Errorf("the open file limit is %d, but this node needs at least %d; "+
			"raise it with ulimit -n, LimitNOFILE (systemd) or --ulimit nofile (Docker)", limit, need)
	}
	if cfg.Waypoint {
		b.store = min(max(limit/4, minStoreFiles), maxStoreFiles, limit-fixed-minPeerFiles)
	}
	rest := limit - fixed - b.store
	b.admin = min(rest/16, 256)
	b.handshakeCeiling = min(int(cfg.Memory/memoryPerHandshake), maxHandshakes)
	b.clientHandshakes = min(rest/16, cfg.AMQP.MaxConnections/4+64, maxHandshakes)
	b.peerHandshakes = min(rest/32, 256)
	if others > 0 {
		// A network partition leaves half-open connections from other members behind. Leave room for them, because a full pool
		// closes its oldest connection, which may be a live one.
		spare := min(rest/32, 1024)
		b.raft += spare
		b.members += spare
		rest -= 2 * spare
	}
	forRouters := func(l config.Listener) bool { return l.Role != config.RoleNormal }
	if others > 0 || slices.ContainsFunc(cfg.Listeners, forRouters) {
		b.routers = rest / 8
	}
	rest -= 2*b.admin + b.clientHandshakes + 2*b.peerHandshakes
	// The router, not the pool, enforces amqp.max-connections. The pool has 64 more descriptors, for sockets that are still
	// closing.
	b.clients = min(rest-b.routers, min(cfg.AMQP.MaxConnections, limit)+64)
	b.routers = rest - b.clients
	return b, nil
}
