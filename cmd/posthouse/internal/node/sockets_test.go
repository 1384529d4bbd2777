package node

import (
	"bufio"
	"context"
	"fmt"
	"io"
	"log/slog"
	"net"
	"net/http"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	goamqp "github.com/Azure/go-amqp"
	"github.com/coder/websocket"

	"github.com/posthouse/posthouse/router/common/auth"
	"github.com/posthouse/posthouse/waypoint/admin"
)

func TestG07DescriptorSharesFitTheLimit(t *testing.T) {
	cluster := []string{"--insecure", "--node", "a"}
	for i, name := range []string{"a", "b", "c"} {
		cluster = append(cluster, "--cluster.nodes", fmt.Sprintf("name=%s,raft=h%d:7100,router=h%[2]d:7101", name, i))
	}
	edge := []string{"--insecure", "--waypoint=false", "--connectors", "role=edge,address=h:7101"}
	for _, args := range [][]string{nil, cluster, edge} {
		cfg := load(t, args...)
		if _, err := planDescriptors(cfg, 64); err == nil || !strings.Contains(err.Error(), "open file limit is 64") {
			t.Errorf("%v, limit 64: %v", args, err)
		}
		for _, limit := range []int{400, 1024, 4096, 20000, 1 << 20} {
			b, err := planDescriptors(cfg, limit)
			// The node dials as many connections to other members as it accepts from them.
			dialed := (b.nodes - 1) * (raftConnsPerGroup*(cfg.Cluster.Shards+1) + routerConnsPerMember)
			sum := processFiles + dialed + b.store + b.raft + b.members + b.clients + b.routers +
				2*b.admin + b.clientHandshakes + 2*b.peerHandshakes
			if err != nil || sum > limit || min(b.clients, b.admin, b.clientHandshakes, b.peerHandshakes) < 1 ||
				(limit >= 20000 && b.clients < cfg.AMQP.MaxConnections) ||
				b.nodes < len(cfg.Cluster.Nodes) || (limit >= 4096 && len(cfg.Cluster.Nodes) > 0 && b.nodes != plannedMembers) {
				t.Errorf("%v, limit %d: %+v (sum %d), error %v", args, limit, b, sum, err)
			}
		}
	}
}

func waitFor(t *testing.T, what string, ok func() bool) {
	t.Helper()
	for deadline := time.Now().Add(30 * time.Second); !ok(); time.Sleep(5 * time.Millisecond) {
		if time.Now().After(deadline) {
			t.Fatalf("timed out waiting until %s", what)
		}
	}
}

// pooled returns the number of sockets in a pool.
func (s *socketPools) pooled(p *socketPool) int {
	s.mu.Lock()
	defer s.mu.Unlock()
	return p.count
}

// flood opens more connections to l than its pool holds, and waits until the node has closed the excess.
func (r *testNode) flood(l net.Listener, pool *socketPool, hello string) {
	r.t.Helper()
	r.sockets.mu.Lock()
	capacity := pool.capacity()
	r.sockets.mu.Unlock()
	const excess = 10
	var closed atomic.Int64
	for range capacity + excess {
		c, err := net.Dial("tcp", l.Addr().String())
		if err != nil {
			r.t.Fatal(err)
		}
		r.t.Cleanup(func() { c.Close() })
		io.WriteString(c, hello)
		go func() {
			io.Copy(io.Discard, c)
			closed.Add(1)
		}()
	}
	waitFor(r.t, "the excess of "+pool.name+" is closed", func() bool {
		if n := r.sockets.pooled(pool); n > capacity {
			r.t.Fatalf("%s: %d sockets, capacity %d", pool.name, n, capacity)
		}
		return closed.Load() >= excess
	})
}

// startLimited starts a node as if the process could open only that many files.
func startLimited(t *testing.T, files int, args ...string) *testNode {
	cfg := testConfig(t, args...)
	cfg.OpenFiles = files
	return startConfig(t, cfg)
}

// Idle connections on every listener stay within their pools, and keep out no client, edge or health probe.
func TestG07FloodsStayInTheirPools(t *testing.T) {
	t.Parallel()
	n := startLimited(t, 280, "--amqp.websocket.listen", "127.0.0.1:0", "--metrics.listen", "127.0.0.1:0",
		"--cluster.nodes", "name=posthouse,raft=127.0.0.1:0,router=127.0.0.2:0",
		"--listeners", "address=127.0.0.1:0", "--listeners", "address=127.0.0.1:0,role=edge")
	s := n.sockets
	ctx, cancel := context.WithTimeout(t.Context(), 30*time.Second)
	defer cancel()
	connect := func() *goamqp.Conn {
		conn, err := goamqp.Dial(ctx, "amqp://"+n.clientListener.Addr().String(), nil)
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { conn.Close() })
		if _, err := conn.NewSession(ctx, nil); err != nil {
			t.Fatal(err)
		}
		return conn
	}
	before := connect()
	ws, _, err := websocket.Dial(ctx, "ws://"+n.adminListener.Addr().String(), &websocket.DialOptions{Subprotocols: []string{"amqp"}})
	if err != nil {
		t.Fatal(err)
	}
	overAdminPort, err := goamqp.NewConn(ctx, websocket.NetConn(ctx, ws, websocket.MessageBinary), nil)
	if err != nil {
		t.Fatal(err)
	}
	defer overAdminPort.Close()
	waitFor(t, "both clients are admitted", func() bool { return s.pooled(&s.clients) == 2 })

	n.flood(n.clientListener, &s.clientHandshakes, "AMQP\x03\x01\x00\x00")
	n.flood(n.webListener, &s.clientHandshakes, "GET /")
	n.flood(n.interRouterListeners[0], &s.routerHandshakes, "")
	n.flood(n.edgeListeners[0], &s.routerHandshakes, "PHED")
	n.flood(n.raftListener, &s.raftHandshakes, "")
	n.flood(n.metricsListener, &s.metrics, "")
	n.flood(n.adminListener, &s.adminIdle, "GET /healthz HTTP/1.1\r\nHost: localhost\r\n\r\n")
	n.flood(n.adminListener, &s.adminIdle, // The body never comes, and only eviction ends the wait for it.
		"POST /v1/subscriptions HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json\r\nContent-Length: 9\r\n\r\n")

	for _, conn := range []*goamqp.Conn{before, overAdminPort, connect()} {
		if _, err := conn.NewSession(ctx, nil); err != nil {
			t.Errorf("client during the flood: %v", err)
		}
	}
	if status := n.call(http.MethodGet, admin.PathHealth, "", nil); status != http.StatusOK {
		t.Errorf("health probe during the flood: status %d", status)
	}
	start(t, "--node", "e", "--waypoint=false", "--connectors", "role=edge,address="+n.edgeListeners[0].Addr().String())
	start(t, "--node", "r", "--waypoint=false", "--connectors", "address="+n.interRouterListeners[0].Addr().String())
	if got := s.pooled(&s.routers); got != 2 {
		t.Errorf("%d routers and edges are admitted, want 2", got)
	}
}

func TestG07OpenFileLimitCapsClients(t *testing.T) {
	t.Parallel()
	n := startLimited(t, 256)
	for i := 0; ; i++ {
		ctx, cancel := context.WithTimeout(t.Context(), 30*time.Second) // for this client alone
		defer cancel()
		conn, err := goamqp.Dial(ctx, "amqp://"+n.clientListener.Addr().String(), nil)
		if err == nil {
			defer conn.Close()
			_, err = conn.NewSession(ctx, nil)
		}
		if i == n.descriptors.clients {
			wantCapped(t, "one client too many", err, "amqp.max-connections")
			return
		}
		if err != nil {
			t.Fatalf("client %d of %d: %v", i, n.descriptors.clients, err)
		}
	}
}

// A full pool of routers refuses the newcomer; a full pool of cluster members drops its oldest connection.
func TestG07FullPoolRefusesRoutersButEvictsOldRaftSockets(t *testing.T) {
	s := newSocketPools(descriptorBudget{routers: 1, raft: 1, peerHandshakes: 4}, slog.New(slog.DiscardHandler))
	tcp, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer tcp.Close()
	accept := func() net.Conn {
		dialed, err := net.Dial("tcp", tcp.Addr().String())
		if err != nil {
			t.Fatal(err)
		}
		c, err := pooledListener{Listener: tcp, pools: s, pool: &s.routerHandshakes}.Accept()
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { dialed.Close(); c.Close() })
		return c
	}
	first, second := accept(), accept()
	if !s.move(first, &s.routers) || s.move(second, &s.routers) {
		t.Error("a pool of one router did not admit exactly the first")
	}
	if first.Close(); !s.move(second, &s.routers) {
		t.Error("closing a socket did not free its slot")
	}
	stale, fresh := accept(), accept()
	s.admitRaft(stale)
	s.admitRaft(fresh)
	if stale.SetDeadline(time.Time{}) == nil || fresh.SetDeadline(time.Time{}) != nil {
		t.Error("the new Raft connection did not replace the old one")
	}
	if s.move(accept(), &s.members) {
		t.Error("a pool of size 0 admitted a socket")
	}
}

func TestG15FloodEvictsItsOwnSockets(t *testing.T) {
	flood := socketGroup{source: auth.Source("192.0.2.1:1"), stage: stageNamed, user: "mallory"}
	for name, bystander := range map[string]socketGroup{
		"another source": {source: auth.Source("192.0.2.2:1"), stage: stageNamed, user: "mallory"},
		"another user":   {source: flood.source, stage: stageNamed, user: "alice"},
		"logged in":      {source: flood.source, stage: stageLoggedIn, user: "mallory"},
	} {
		pool := &socketPool{open: true}
		sockets := []*socket{{group: bystander}, {group: flood}, {group: flood}}
		for _, c := range sockets {
			c.enterPoolLocked(pool)
		}
		if victim, _ := pool.victim(); victim != sockets[1] {
			t.Errorf("%s: the victim is not the flood's oldest socket, but one of %+v", name, victim.group)
		}
	}
}

func TestG15RunningRequestSurvivesFloods(t *testing.T) {
	t.Parallel()
	n := startLimited(t, 400, "--metrics.listen", "127.0.0.1:0")
	s := n.sockets
	// With this much of its body, the request runs. It lasts until the test sends the rest.
	body := strings.Repeat(" ", 100_000)
	running := dialFrom(t, "127.0.0.1", n.adminListener.Addr().String())
	fmt.Fprintf(running, "POST %s HTTP/1.1\r\nHost: localhost\r\nContent-Length: %d\r\n\r\n%s", admin.PathManifest, len(body)+1, body)
	waitFor(t, "the request runs", func() bool { return s.pooled(&s.adminActive) == 1 })

	const unfinished = " HTTP/1.1\r\nHost: localhost\r\nContent-Length: 9\r\n\r\n"
	n.flood(n.metricsListener, &s.metrics, "GET /metrics"+unfinished)
	n.flood(n.adminListener, &s.adminIdle, "POST /v1/subscriptions"+unfinished)

	io.WriteString(running, "?")
	if _, err := http.ReadResponse(bufio.NewReader(running), nil); err != nil {
		t.Errorf("the running request: %v", err)
	}
	if status := n.call(http.MethodGet, admin.PathNode, "", nil); status != http.StatusOK {
		t.Errorf("a new request: status %d", status)
	}
}
