package system

import (
	"bytes"
	"context"
	"fmt"
	"math/rand/v2"
	"net"
	"net/http"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/posthouse/posthouse/raft/rafttest"
	"github.com/posthouse/posthouse/waypoint/admin"
)

const (
	amqpPort   = ":5672"
	adminPort  = ":8672"
	raftPort   = ":7100"
	routerPort = ":7101"
	clientHost = "10.0.1.1"

	adminPassword = "admin-password"
	// linkDelay is the usual latency. Without one, time in a bubble would never advance.
	linkDelay = 200 * time.Microsecond
)

// simulation is a System in one process, on a simulated network and simulated disks. It must run in a bubble.
type simulation struct {
	t       *testing.T
	network *rafttest.Network
	http    *http.Client
	uplinks []string // of the edge
	log     *logBuffer
	// linkFailures are the ways in which a BrokenLink can fail. Only the goroutine that injects faults may change them.
	linkFailures []linkFailure

	mu       sync.Mutex
	machines map[string]*machine
	members  []string
	blocks   map[[2]string]int // how many faults block each link
	exits    []string
	// These count the faults that keep one node from one port of another.
	blockedRaft, blockedRouter map[[2]string]int
	impaired                   map[string]FaultKind // the nodes that are down, frozen or without disk space
}

// logBuffer collects the logs of all nodes.
type logBuffer struct {
	mu   sync.Mutex
	text bytes.Buffer
}

func (l *logBuffer) Write(p []byte) (int, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.text.Write(p)
}

func (l *logBuffer) String() string {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.text.String()
}

func startSimulation(t *testing.T, seed uint64, log *logBuffer) *simulation {
	s := &simulation{t: t, log: log, network: rafttest.NewNetwork(), machines: map[string]*machine{}, blocks: map[[2]string]int{}}
	s.blockedRaft = map[[2]string]int{}
	s.blockedRouter = map[[2]string]int{}
	s.linkFailures = linkFailures
	s.impaired = map[string]FaultKind{}
	s.network.DelayAll(linkDelay)
	s.http = &http.Client{Transport: &http.Transport{
		DialContext: func(ctx context.Context, _, address string) (net.Conn, error) {
			return s.network.Dialer(clientHost)(ctx, address)
		},
	}}
	s.members = []string{FirstMember, "b", "c"}
	s.uplinks = oneOf(random{rand.New(rand.NewPCG(seed, 1))}, []string{FirstMember, "b"}, []string{Router, FirstMember}, []string{FirstMember})
	all := slices.Concat(s.members, []string{Router, Edge, Site})
	for _, name := range all {
		s.addMachine(name)
	}
	for _, name := range all {
		s.machine(name).start()
	}
	return s
}

func (s *simulation) addMachine(name string) *machine {
	s.mu.Lock()
	defer s.mu.Unlock()
	m := newMachine(s, name, fmt.Sprint("10.0.0.", len(s.machines)+1))
	s.machines[name] = m
	return m
}

func (s *simulation) machine(name string) *machine {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.machines[name]
}

// allMachines includes those that are retired.
func (s *simulation) allMachines() (all []*machine) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, m := range s.machines {
		all = append(all, m)
	}
	slices.SortFunc(all, func(a, b *machine) int { return strings.Compare(a.name, b.name) })
	return all
}

// close ends all nodes.
func (s *simulation) close() {
	for _, m := range s.allMachines() {
		m.kill()
	}
	s.http.CloseIdleConnections()
	time.Sleep(time.Minute) // for their shutdown
}

// configuration returns the configuration file of a node.
func (s *simulation) configuration(m *machine) string {
	text := fmt.Sprintf("node: %s\ninsecure: true\nauth: {required: true}\nmemory: 512MiB\n", m.name) +
		fmt.Sprintf("amqp: {listen: %q}\nadmin: {listen: %q}\nmetrics: {listen: %q, names: true}\n", m.host+amqpPort, m.host+adminPort, m.host+metricsPort) +
		Settings
	connectors := func(role string, names []string) string {
		text := "waypoint: false\nconnectors:\n"
		for _, name := range names {
			text += fmt.Sprintf("  - {address: %q, role: %s}\n", s.machine(name).host+routerPort, role)
		}
		return text
	}
	switch m.name {
	case Router:
		return text + fmt.Sprintf("listeners: [{address: %q}]\n", m.host+routerPort) + connectors("inter-router", s.Members())
	case Edge:
		return text + connectors("edge", s.uplinks)
	}
	text += "disk: {reserve: 64KiB, warn: 96MiB, low: 64MiB, full: 32MiB, scrub: 5s}\n"
	if m.name == Site {
		return text + "cluster: {id: site, shards: 1}\n"
	}
	text += "cluster:\n  nodes:\n"
	members := s.Members()
	if !slices.Contains(members, m.name) {
		members = append(members, m.name) // it is new
	}
	for _, name := range members {
		peer := s.machine(name).peer()
		text += fmt.Sprintf("    - {name: %s, raft: %q, router: %q}\n", name, peer.Raft, peer.Router)
	}
	return text
}

const metricsPort = ":9672"

func (s *simulation) Dial(ctx context.Context, node string) (net.Conn, error) {
	return s.network.Dialer(clientHost)(ctx, s.machine(node).host+amqpPort)
}

func (s *simulation) Admin(node string) *admin.Client {
	return &admin.Client{URL: "http://" + s.machine(node).host + adminPort, HTTPClient: s.http, User: "admin", Password: adminPassword}
}

func (s *simulation) Metrics(ctx context.Context, node string) (string, error) {
	api := admin.Client{URL: "http://" + s.machine(node).host + metricsPort, HTTPClient: s.http}
	text, err := api.Get(ctx, admin.PathMetrics)
	return string(text), err
}

func (s *simulation) HubURL(member string) string {
	return "amqp://" + s.machine(member).host + amqpPort
}

func (s *simulation) Members() []string {
	s.mu.Lock()
	defer s.mu.Unlock()
	return slices.Clone(s.members)
}

func (s *simulation) StartMember() admin.Peer {
	m := s.addMachine(fmt.Sprint("m", len(s.allMachines())+1))
	m.start() // before the nemesis can choose it
	s.mu.Lock()
	defer s.mu.Unlock()
	s.members = append(s.members, m.name)
	return m.peer()
}

func (s *simulation) RetireMember(name string) {
	s.machine(name).kill()
	s.mu.Lock()
	defer s.mu.Unlock()
	s.members = slices.DeleteFunc(s.members, func(member string) bool { return member == name })
}

func (s *simulation) Exits() []string {
	s.mu.Lock()
	defer s.mu.Unlock()
	return slices.Clone(s.exits)
}

func (s *simulation) noteExit(node string, err error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.exits = append(s.exits, fmt.Sprintf("node %s has exited at %s: %v", node, time.Now().Format(time.TimeOnly), err))
}

func (s *simulation) Supports(kind FaultKind, node string) bool {
	if node == Router || node == Edge {
		return !slices.Contains([]FaultKind{ShortDisk, SlowDisk, Damage, WrongClock, BrokenLink}, kind)
	}
	// The site's clock is its quorum's.
	return (node == Site && kind != WrongClock && kind != BrokenLink) || slices.Contains(s.Members(), node)
}

func (s *simulation) Reality() Reality {
	s.mu.Lock()
	defer s.mu.Unlock()
	r := Reality{BrokenLinks: map[[2]string]bool{}, ImpairedLinks: map[[2]string]bool{}}
	for _, member := range s.members {
		switch s.impaired[member] {
		case "":
			r.Running = append(r.Running, member)
		case ShortDisk:
			r.Running = append(r.Running, member)
			r.FullDisks = append(r.FullDisks, member)
		}
		for _, other := range s.members {
			// TCP needs both directions, so a block in one direction stops the connections of both members.
			link, reverse := [2]string{member, other}, [2]string{other, member}
			if s.blocks[link] > 0 || (s.blockedRaft[link] > 0 && s.blockedRaft[reverse] > 0) {
				r.BrokenLinks[link] = true
				r.BrokenLinks[reverse] = true
			}
			// A router that cannot dial its peer can use a tunnel through the peer's connection, which needs no third member.
			if s.blockedRaft[link] > 0 || (s.blockedRouter[link] > 0 && s.blockedRouter[reverse] > 0) {
				r.ImpairedLinks[link] = true
				r.ImpairedLinks[reverse] = true
			}
		}
	}
	return r
}

// impair records for Reality that a node has a fault. The empty kind ends that.
func (s *simulation) impair(node string, kind FaultKind) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.impaired[node] = kind
}

func (s *simulation) Inject(kind FaultKind, node string, rng *rand.Rand) (details string, repair func()) {
	if slices.Contains([]FaultKind{Kill, Stop, PowerLoss, Freeze, Damage}, kind) {
		s.impair(node, kind)
	}
	details, undo := s.cause(kind, node, random{rng})
	return details, func() {
		s.impair(node, "")
		undo()
	}
}

func (s *simulation) cause(kind FaultKind, node string, r random) (details string, repair func()) {
	m := s.machine(node)
	others := slices.DeleteFunc(slices.Concat(s.Members(), []string{Router, Edge, Site}), func(name string) bool { return name == node })
	switch kind {
	case Kill:
		m.kill()
		return "", m.start
	case Stop:
		m.terminate()
		return "", m.start
	case PowerLoss:
		survives := oneOf(r, 0, 0, 50)
		m.losePower(survives, r.Uint64())
		return fmt.Sprintf("%d%% of the unsynced writes survive", survives), m.start
	case Freeze:
		// Goroutines cannot be stopped. So the node's timers run on, but nothing reaches it or leaves it until the end.
		s.network.Unplug(m.host)
		return "", func() { s.network.Plug(m.host) }
	case Partition:
		var links [][2]string
		for _, other := range others {
			links = append(links, [2]string{node, other}, [2]string{other, node})
		}
		return "", s.block(links...)
	case OneWayPartition:
		other := pick(r, others)
		link := oneOf(r, [2]string{node, other}, [2]string{other, node})
		return fmt.Sprintf("from %s to %s", link[0], link[1]), s.block(link)
	case BrokenLink:
		other := pick(r, slices.DeleteFunc(s.Members(), func(name string) bool { return name == node }))
		return s.breakLink(node, other, pick(r, s.linkFailures))
	case Latency:
		latency := r.between(5*time.Millisecond, oneOf(r, 50*time.Millisecond, 400*time.Millisecond))
		s.setLatency(m, latency)
		return latency.String(), func() { s.setLatency(m, linkDelay) }
	case SlowLink:
		const rate = 8 << 10 // enough for the members' status messages
		s.network.SetRate(m.host+raftPort, rate)
		return "", func() { s.network.SetRate(m.host+raftPort, 0) }
	case WrongClock:
		offset := oneOf(r, -24*time.Hour, -time.Minute, -2*time.Second, 2*time.Second, time.Minute, 24*time.Hour)
		m.clock.Set(offset)
		return offset.String(), func() { m.clock.Set(0) }
	case ShortDisk:
		free := oneOf[int64](r, 90, 60, 30)
		if isFull := free < 32; isFull {
			// Reality counts the disk as full until the repair, so a compaction must not make room.
			s.impair(node, kind)
			m.disk.CapFree(free << 20)
		} else {
			m.disk.SetFree(free << 20)
		}
		return fmt.Sprint(free, " MiB free"), func() { m.disk.SetFree(diskSize) }
	case SlowDisk:
		delay := r.between(5*time.Millisecond, oneOf(r, 50*time.Millisecond, 600*time.Millisecond))
		return delay.String(), m.slowDown(delay)
	case Damage:
		m.terminate()
		return "", func() { m.startDamaged(r) }
	}
	panic("unknown kind of fault: " + kind)
}

// linkFailure is a way in which the link between two members can fail.
type linkFailure struct {
	port     string // empty for all ports
	isOneWay bool
}

var linkFailures = []linkFailure{{"", false}, {"", true}, {raftPort, false}, {raftPort, true}, {routerPort, false}, {routerPort, true}}

// breakLink separates two members.
func (s *simulation) breakLink(from, to string, how linkFailure) (details string, repair func()) {
	details = fmt.Sprintf("to %s %+v", to, how)
	links := [][2]string{{from, to}}
	if !how.isOneWay {
		links = append(links, [2]string{to, from})
	}
	if how.port == "" {
		return details, s.block(links...)
	}
	counts := s.blockedRaft
	if how.port == routerPort {
		counts = s.blockedRouter
	}
	change := func(by int) {
		s.mu.Lock()
		defer s.mu.Unlock()
		for _, link := range links {
			counts[link] += by
			s.network.SetPortBlocked(s.machines[link[0]].host, s.machines[link[1]].host+how.port, counts[link] > 0)
		}
	}
	change(1)
	return details, func() { change(-1) }
}

// block stops the traffic from the first node of each link to the second.
func (s *simulation) block(links ...[2]string) (unblock func()) {
	change := func(by int) {
		s.mu.Lock()
		defer s.mu.Unlock()
		for _, link := range links {
			from, to := s.machines[link[0]].host, s.machines[link[1]].host
			s.blocks[link] += by
			if s.blocks[link] > 0 {
				s.network.Block(from, to)
			} else {
				s.network.Unblock(from, to)
			}
		}
	}
	change(1)
	return func() { change(-1) }
}

func (s *simulation) setLatency(m *machine, latency time.Duration) {
	hosts := []string{clientHost}
	for _, other := range s.allMachines() {
		hosts = append(hosts, other.host)
	}
	for _, host := range hosts {
		s.network.Delay(m.host, host, latency)
		s.network.Delay(host, m.host, latency)
	}
}
