//go:build e2e

package lifecycle

import (
	"cmp"
	"errors"
	"fmt"
	"math/rand/v2"
	"os/exec"
	"regexp"
	"slices"
	"time"

	"github.com/posthouse/posthouse/test/harness/actor"
	"github.com/posthouse/posthouse/test/harness/cluster"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// faultLength is the duration of the longest fault. It outlasts a lease, and a publish's wait for a leader.
const faultLength = 7 * time.Second

// nemesis injects faults. They overlap, so they may take away the quorum for a while, but they destroy no data.
type nemesis struct {
	*actor.Scenario
	rng *rand.Rand

	leaving []*cluster.Node // the nodes that may exit in this round
	paused  map[*cluster.Node]bool

	kills, others int // faults that began after a change was committed, and before its command returned
}

// fault is a kind of failure. inject may use the other nodes, which are in random order.
type fault struct {
	name   string
	kills  bool
	inject func(m *nemesis, target *cluster.Node, others []*cluster.Node) (undo func())
}

var kill = fault{"kill", true, func(m *nemesis, n *cluster.Node, _ []*cluster.Node) func() { return m.kill(n) }}

var faults = []fault{
	kill, kill, kill,
	{"kill all nodes, beginning with", true, func(m *nemesis, n *cluster.Node, others []*cluster.Node) func() {
		return m.kill(append([]*cluster.Node{n}, others...)...)
	}},
	{"pause", false, func(m *nemesis, n *cluster.Node, _ []*cluster.Node) func() { return m.pause(n) }},
	{"disconnect", false, func(m *nemesis, n *cluster.Node, others []*cluster.Node) func() {
		return m.disturb([]*cluster.Node{n}, others, (*cluster.Proxy).Disconnect, (*cluster.Proxy).Disconnect)
	}},
	{"split the cluster silently, with the smaller half around", false, func(m *nemesis, n *cluster.Node, others []*cluster.Node) func() {
		half := max(len(others)-1, 0) / 2
		silence := func(p *cluster.Proxy) { p.Silence(true, true) }
		return m.disturb(append([]*cluster.Node{n}, others[:half]...), others[half:], silence, silence)
	}},
	{"leave only one link of", false, func(m *nemesis, n *cluster.Node, others []*cluster.Node) func() {
		return m.disturb([]*cluster.Node{n}, others[min(1, len(others)):], (*cluster.Proxy).Disconnect, (*cluster.Proxy).Disconnect)
	}},
	{"stall the bytes from", false, func(m *nemesis, n *cluster.Node, others []*cluster.Node) func() {
		return m.disturb([]*cluster.Node{n}, others, stallRequests, stallResponses)
	}},
	{"stall the bytes to", false, func(m *nemesis, n *cluster.Node, others []*cluster.Node) func() {
		return m.disturb([]*cluster.Node{n}, others, stallResponses, stallRequests)
	}},
}

func stallRequests(p *cluster.Proxy)  { p.Silence(true, false) }
func stallResponses(p *cluster.Proxy) { p.Silence(false, true) }

// phases are the log messages of a change at which a wave of faults begins: when it is committed, and when a group changes
// its voters. Faults at random times would mostly delay the command, and miss the change itself.
var phases = []*regexp.Regexp{
	regexp.MustCompile(`the member list has changed|changing membership`),
	regexp.MustCompile(`change="promote to voter"|change=remove`),
}

// attack injects a wave of faults at each phase of a change, and returns when all have ended. busy reports whether the
// round's commands are still running. If early is set, the first wave begins at once.
func (m *nemesis) attack(subjects, leaving []*cluster.Node, early bool, busy func() bool) {
	m.leaving, m.paused = leaving, map[*cluster.Node]bool{}
	logged := m.logsFromNow()
	if wave := m.plan(subjects, func() bool { return false }); early {
		m.play("the start", wave)
	}
	for _, phase := range phases {
		wave := m.plan(subjects, busy) // planned in any case, so that the seed fixes later rounds
		for busy() && !phase.MatchString(logged()) {
			time.Sleep(20 * time.Millisecond)
		}
		if found := phase.FindString(logged()); found != "" {
			m.play(found, wave)
			logged = m.logsFromNow()
		}
	}
	for _, n := range m.Cluster.Others(leaving...) {
		m.checkRunning(n)
	}
}

// logsFromNow returns a function that returns what the nodes have logged since this call.
func (m *nemesis) logsFromNow() func() string {
	offsets := map[*cluster.Node]int{}
	for _, n := range m.Cluster.Nodes {
		offsets[n] = len(n.Log())
	}
	return func() (text string) {
		for n, offset := range offsets {
			text += n.Log()[offset:]
		}
		return text
	}
}

// event is the beginning or the end of a fault.
type event struct {
	at time.Duration // since the beginning of the wave
	do func()
}

// plan returns a wave of one to three faults. Their targets are mostly leaders and the subjects of the change.
func (m *nemesis) plan(subjects []*cluster.Node, busy func() bool) (wave []event) {
	for i := range 1 + m.rng.IntN(3) {
		f, target := faults[m.rng.IntN(len(faults))], m.chooseTarget(subjects)
		order := m.rng.Perm(len(m.Cluster.Nodes))
		at := time.Duration(m.rng.Float64() * float64(i) * float64(time.Second))
		length := time.Duration(m.rng.Int64N(int64(faultLength))).Round(time.Millisecond)
		var undo func()
		wave = append(wave, event{at, func() {
			n, role := target()
			var others []*cluster.Node
			for _, i := range order {
				if other := m.Cluster.Nodes[i]; other != n {
					others = append(others, other)
				}
			}
			if running := busy(); running && f.kills {
				m.kills++
			} else if running {
				m.others++
			}
			undo = f.inject(m, n, others)
			m.Step("    %s node %s (%s) for %v", f.name, n.Name, role, length)
		}}, event{at + length, func() { undo() }})
	}
	slices.SortStableFunc(wave, func(a, b event) int { return cmp.Compare(a.at, b.at) })
	return wave
}

func (m *nemesis) play(trigger string, wave []event) {
	m.Step("  faults after: %s", trigger)
	var now time.Duration
	for _, e := range wave {
		time.Sleep(e.at - now)
		now = e.at
		e.do()
	}
	m.Step("  the faults have ended")
}

// chooseTarget chooses a role, and returns a function that finds the node in that role when the fault begins.
func (m *nemesis) chooseTarget(subjects []*cluster.Node) func() (n *cluster.Node, role string) {
	random := m.Cluster.Nodes[m.rng.IntN(len(m.Cluster.Nodes))]
	switch role := m.rng.IntN(10); {
	case role < 3 && len(subjects) > 0:
		return func() (*cluster.Node, string) { return subjects[role%len(subjects)], "subject of the change" }
	case role < 8:
		group := max(m.rng.IntN(6)-2, 0) // meta, which commits the change, is the most likely
		return func() (*cluster.Node, string) {
			if leader := m.leader(group); leader != nil {
				return leader, fmt.Sprint("leader of group ", group)
			}
			return random, fmt.Sprintf("at random, because group %d has no leader", group)
		}
	}
	return func() (*cluster.Node, string) { return random, "at random" }
}

// leader returns a node that considers itself the leader of a group, or nil. Unlike Cluster.Leader it does not wait.
func (m *nemesis) leader(group int) *cluster.Node {
	for _, n := range m.Cluster.Nodes {
		var view admin.Cluster
		if !m.paused[n] && n.Get(admin.PathCluster, &view) == nil && group < len(view.Groups) && view.Groups[group].Leader == n.Name {
			return n
		}
	}
	return nil
}

// checkRunning fails the test if a member has exited by itself.
func (m *nemesis) checkRunning(n *cluster.Node) {
	if n.PID() == 0 || n.Running() {
		return
	}
	if err := n.WaitExit(actor.Timeout); !slices.Contains(m.leaving, n) || !exitedWith(err, cluster.ExitConfig) {
		m.T.Fatalf("node %s exited unexpectedly: %v", n.Name, err)
	}
}

func (m *nemesis) kill(nodes ...*cluster.Node) (undo func()) {
	for _, n := range nodes {
		m.checkRunning(n)
		n.Kill()
		delete(m.paused, n)
	}
	return func() {
		for _, n := range nodes {
			if n.PID() == 0 {
				n.Restart()
			}
		}
	}
}

func (m *nemesis) pause(n *cluster.Node) (undo func()) {
	if n.Running() {
		n.Pause()
		m.paused[n] = true
	}
	return func() {
		if m.paused[n] {
			n.Continue()
			delete(m.paused, n)
		}
	}
}

// disturb applies out to the proxies through which the nodes in a dial those in b, and in to the opposite ones.
func (m *nemesis) disturb(a, b []*cluster.Node, out, in func(*cluster.Proxy)) (undo func()) {
	c := m.Cluster
	apply := func(out, in func(*cluster.Proxy)) {
		for _, x := range a {
			for _, y := range b {
				c.Link(c.Index(x), c.Index(y), out)
				c.Link(c.Index(y), c.Index(x), in)
			}
		}
	}
	apply(out, in)
	return func() { apply((*cluster.Proxy).Heal, (*cluster.Proxy).Heal) }
}

// exitedWith reports whether err is that of a process that ended with the given exit code.
func exitedWith(err error, code int) bool {
	exit, ok := errors.AsType[*exec.ExitError](err)
	return ok && exit.ExitCode() == code
}
