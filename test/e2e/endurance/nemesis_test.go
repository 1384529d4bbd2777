//go:build e2e

package endurance

import (
	"fmt"
	"log"
	"math/rand/v2"
	"testing"
	"time"

	"github.com/posthouse/posthouse/test/harness/cluster"
	"github.com/posthouse/posthouse/test/harness/testenv"
	"github.com/posthouse/posthouse/waypoint/admin"
)

const (
	faultInterval = 20 * time.Second
	faultLength   = 5 * time.Second // long enough for an election
)

type fault struct {
	name       string
	node       *cluster.Node
	begin, end func(*cluster.Node)
}

// nemesis injects faults in rounds. Each round has the same faults in another order, so that all parts of a run are alike.
type nemesis struct {
	t       *testing.T
	cluster *cluster.Cluster
	events  *log.Logger
	rng     *rand.Rand
	round   []fault // the rest of the current round
}

func newNemesis(t *testing.T, c *cluster.Cluster, events *log.Logger) *nemesis {
	return &nemesis{t: t, cluster: c, events: events, rng: testenv.Rand(0)}
}

// injectNext injects one fault, and ends it.
func (m *nemesis) injectNext() {
	if len(m.round) == 0 {
		m.round = m.newRound()
	}
	f := m.round[0]
	m.round = m.round[1:]
	m.events.Printf("fault: %s %s", f.name, f.node.Name)
	f.begin(f.node)
	time.Sleep(faultLength)
	f.end(f.node)
	m.cluster.WaitReady(patience)
	// The survivor gets its groups back at once, so that it leads in most samples.
	m.change(admin.ChangeMembersRequest{Rebalance: true})
}

func (m *nemesis) newRound() []fault {
	c := m.cluster
	others := c.Others(survivor(c))
	other := func() *cluster.Node { return others[m.rng.IntN(len(others))] }
	terminate := func(n *cluster.Node) { must(m.t, n.Terminate()) }
	partition := func(n *cluster.Node) { c.Partition(c.Index(n)) }
	rejoin := func(n *cluster.Node) { c.Rejoin(c.Index(n)) }
	drain := func(n *cluster.Node) { m.change(admin.ChangeMembersRequest{Drain: []string{n.Name}}) }
	resume := func(n *cluster.Node) { m.change(admin.ChangeMembersRequest{Resume: []string{n.Name}}) }
	round := []fault{
		{"pause", survivor(c), (*cluster.Node).Pause, (*cluster.Node).Continue},
		{"partition", survivor(c), partition, rejoin},
		{"partition", other(), partition, rejoin},
		{"kill", other(), (*cluster.Node).Kill, (*cluster.Node).Restart},
		{"terminate", other(), terminate, (*cluster.Node).Restart},
		{"drain", other(), drain, resume},
	}
	m.rng.Shuffle(len(round), func(i, j int) { round[i], round[j] = round[j], round[i] })
	return round
}

// change repeats a request until it succeeds, because the cluster may still be recovering from a fault.
func (m *nemesis) change(request admin.ChangeMembersRequest) {
	var err error
	cluster.Eventually(m.t, patience, func() bool {
		_, err = survivor(m.cluster).API().ChangeMembers(m.t.Context(), request)
		return err == nil
	}, func() string { return fmt.Sprintf("change %+v: %v", request, err) })
}
