package placement

import (
	"fmt"
	"maps"
	"math/bits"
	"math/rand/v2"
	"reflect"
	"slices"
	"testing"
)

// problem holds the arguments of Plan.
type problem struct {
	current  Layout
	nodes    []Node
	replicas int
}

// randomProblem returns nodes in up to four zones or in none, and a layout that also uses a node that is leaving.
func randomProblem(rng *rand.Rand, maxNodes, maxGroups int) problem {
	p := problem{current: Layout{}, replicas: []int{3, 3, 5}[rng.IntN(3)]}
	zones := []string{"x", "y", "z", "", "w"}[:1+rng.IntN(5)]
	var names []string
	for i := range 1 + rng.IntN(maxNodes) {
		p.nodes = append(p.nodes, Node{Name: fmt.Sprint("n", i), Zone: zones[rng.IntN(len(zones))]})
		names = append(names, p.nodes[i].Name)
	}
	names = append(names, "old")
	for group := range uint32(1 + rng.IntN(maxGroups)) {
		p.current[group+1] = subset(names, 1+rng.UintN(1<<len(names)-1))
	}
	return p
}

func subset(names []string, set uint) (chosen []string) {
	for i, name := range names {
		if set>>i&1 == 1 {
			chosen = append(chosen, name)
		}
	}
	return chosen
}

// pairsInOneZone counts the pairs of the named nodes that share a zone.
func (p problem) pairsInOneZone(names []string) (pairs int) {
	seen := map[string]int{}
	for _, n := range p.nodes {
		if n.Zone != "" && slices.Contains(names, n.Name) {
			pairs += seen[n.Zone]
			seen[n.Zone]++
		}
	}
	return pairs
}

// score measures a layout against each of the three goals of Plan. Lower is better.
func (p problem) score(l Layout) []int {
	var sharedZones, unevenness, copies int
	for group, names := range l {
		sharedZones += p.pairsInOneZone(names)
		copies += len(without(names, p.current[group]...))
	}
	for _, count := range replicasByNode(l) {
		unevenness += count * count
	}
	return []int{sharedZones, unevenness, copies}
}

func replicasByNode(l Layout) map[string]int {
	counts := map[string]int{}
	for _, names := range l {
		for _, name := range names {
			counts[name]++
		}
	}
	return counts
}

// possibleSets returns every set of nodes that a group could have.
func (p problem) possibleSets() (sets [][]string) {
	var names []string
	for _, n := range p.nodes {
		names = append(names, n.Name)
	}
	for set := range uint(1) << len(names) {
		if bits.OnesCount(set) == min(p.replicas, len(names)) {
			sets = append(sets, subset(names, set))
		}
	}
	return sets
}

// bestScore tries all layouts that extend a partial one.
func (p problem) bestScore(partial Layout) (best []int) {
	if len(partial) == len(p.current) {
		return p.score(partial)
	}
	group := uint32(len(partial) + 1)
	for _, set := range p.possibleSets() {
		partial[group] = set
		if score := p.bestScore(partial); best == nil || slices.Compare(score, best) < 0 {
			best = score
		}
	}
	delete(partial, group)
	return best
}

func TestPlanMatchesAnExhaustiveSearch(t *testing.T) {
	rng := rand.New(rand.NewPCG(1, 1))
	for range 200 {
		p := randomProblem(rng, 5, 4)
		plan := Plan(p.current, p.nodes, p.replicas)
		if got, want := p.score(plan), p.bestScore(Layout{}); !slices.Equal(got, want) {
			t.Fatalf("%+v: the plan %v has the score %v, but %v is possible", p, plan, got, want)
		}
	}
}

func TestPlanProperties(t *testing.T) {
	rng := rand.New(rand.NewPCG(2, 2))
	for range 200 {
		p := randomProblem(rng, 7, 24)
		before := fmt.Sprint(p)
		plan := Plan(p.current, p.nodes, p.replicas)
		check := func(ok bool, property string) {
			t.Helper()
			if !ok {
				t.Fatalf("%+v: the plan %v violates: %s", p, plan, property)
			}
		}
		sets := p.possibleSets()
		leaders := Leaders(plan)
		for group := range p.current {
			isChosen := func(set []string) bool { return slices.Equal(set, plan[group]) }
			isSafer := func(set []string) bool { return p.pairsInOneZone(set) < p.pairsInOneZone(plan[group]) }
			check(slices.ContainsFunc(sets, isChosen), "each group has the right number of distinct nodes, sorted")
			check(!slices.ContainsFunc(sets, isSafer), "no other nodes would be in more zones")
			check(slices.Contains(plan[group], leaders[group]), "the leader has a replica")
		}
		counts := replicasByNode(plan)
		for _, a := range p.nodes {
			for _, b := range p.nodes {
				check(a.Zone != b.Zone || counts[a.Name] <= counts[b.Name]+1, "the nodes of a zone have even counts")
			}
		}
		check(reflect.DeepEqual(Plan(plan, p.nodes, p.replicas), plan), "planning again moves nothing")
		check(reflect.DeepEqual(p.current.After(Moves(p.current, plan, p.nodes)...), plan), "the moves lead to the plan")
		check(fmt.Sprint(p) == before, "the arguments are unchanged")
		slices.Reverse(p.nodes)
		check(reflect.DeepEqual(Plan(p.current, p.nodes, p.replicas), plan), "the order of the nodes does not matter")
	}
}

func TestDoublingTheNodesHalvesTheirReplicasAndLeaders(t *testing.T) {
	for _, groups := range []int{12, 252} {
		p := problem{current: Layout{}, nodes: []Node{{"a", "x"}, {"b", "y"}, {"c", "z"}, {"d", "z"}, {"e", "x"}, {"f", "y"}}}
		for group := range uint32(groups) {
			p.current[group+1] = []string{"a", "b", "c"}
		}
		l := p.current
		moves := Moves(l, Plan(l, p.nodes, 3), p.nodes)
		if len(moves) != groups*3/2 {
			t.Errorf("%d groups need %d moves, want half of the replicas", groups, len(moves))
		}
		for _, m := range moves {
			l = l.After(m)
			if p.pairsInOneZone(l[m.Group]) > 0 {
				t.Fatalf("after %+v, two of the nodes %v share a zone", m, l[m.Group])
			}
		}
		leads := map[string]int{}
		for node := range maps.Values(Leaders(l)) {
			leads[node]++
		}
		for _, n := range p.nodes {
			if stores := replicasByNode(l)[n.Name]; stores != groups/2 || leads[n.Name] != groups/6 {
				t.Errorf("of %d groups, %s stores %d and leads %d", groups, n.Name, stores, leads[n.Name])
			}
		}
	}
}
