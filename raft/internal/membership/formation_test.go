package membership

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"

	"github.com/posthouse/posthouse/test/harness/testenv"
)

// formNode simulates a node during formation. It may see outdated announcements from its peers.
type formNode struct {
	self      string
	m         Membership
	announced []PeerView // oldest first
}

func (n *formNode) announce(names []string) {
	n.announced = append(n.announced, PeerView{Self: n.self, Names: names, Membership: n.m})
}

func TestClusterFormsOnlyWhenEveryFounderHasPromised(t *testing.T) {
	names := []string{"a", "b", "c"}
	at := func(self string, m Membership) PeerView {
		return PeerView{Self: self, Names: names, Membership: m}
	}
	all := []string{"a/1", "b/1", "c/1"}
	promised := Membership{State: StatePromised, Initial: all}
	formed := Membership{State: StateFormed, Initial: all, Formation: FormationID("x", all)}

	for _, tc := range []struct {
		name  string
		m     Membership
		self  string
		peers map[string]PeerView
		want  State
		err   error
	}{
		{name: "waits for all", self: "a/1", peers: map[string]PeerView{"b": at("b/1", Membership{})}, want: StateEmpty},
		{name: "promises when all are empty", self: "a/1", want: StatePromised,
			peers: map[string]PeerView{"b": at("b/1", Membership{}), "c": at("c/1", Membership{})}},
		{name: "waits for promises", self: "a/1", m: promised, want: StatePromised,
			peers: map[string]PeerView{"b": at("b/1", promised), "c": at("c/1", Membership{})}},
		{name: "forms on all promises", self: "a/1", m: promised, want: StateFormed,
			peers: map[string]PeerView{"b": at("b/1", promised), "c": at("c/1", promised)}},
		{name: "forms when a peer has formed", self: "a/1", m: promised, want: StateFormed,
			peers: map[string]PeerView{"b": at("b/1", formed)}},
		{name: "emptied directory joins", self: "a/2", want: StateJoined,
			peers: map[string]PeerView{"b": at("b/1", formed)}},
		{name: "emptied directory does not form without all", self: "a/2", want: StateEmpty,
			peers: map[string]PeerView{"b": at("b/2", Membership{})}},
		{name: "replaced while forming", self: "a/1", m: promised, want: StatePromised, err: errHalfFormed,
			peers: map[string]PeerView{"b": at("b/1", promised), "c": at("c/2", Membership{})}},
		{name: "founder without its promise is a copy", self: "a/1", want: StateEmpty, err: errOldDirectory,
			peers: map[string]PeerView{"b": at("b/1", formed)}},
		{name: "lists differ", self: "a/1", want: StateEmpty, err: errPeerListMismatch,
			peers: map[string]PeerView{"b": {Self: "b/1", Names: []string{"a", "b"}}, "c": at("c/1", Membership{})}},
		{name: "formed is final", self: "a/1", m: formed, want: StateFormed,
			peers: map[string]PeerView{"b": at("b/2", Membership{})}},
	} {
		t.Run(tc.name, func(t *testing.T) {
			got, err := tc.m.Advance("x", tc.self, names, tc.peers)
			if got.State != tc.want || !errors.Is(err, tc.err) {
				t.Fatalf("advance = %q, %v; want %q, %v", got.State, err, tc.want, tc.err)
			}
		})
	}
	if m, err := (Membership{}).Advance("x", "a/1", []string{"a"}, nil); err != nil || m.State != StatePromised {
		t.Fatalf("single-node cluster: %v %v", m, err)
	} else if m, err = m.Advance("x", "a/1", []string{"a"}, nil); err != nil || m.State != StateFormed {
		t.Fatalf("single-node cluster: %v %v", m, err)
	}
}

// Directories are lost at random steps, and peers see outdated announcements. Live directories must never form two
// different clusters.
func TestFormationIsUnique(t *testing.T) {
	names := []string{"a", "b", "c"}
	for seed := range testenv.Seeds(3000) {
		rng := rand.New(rand.NewPCG(seed, 1))
		directoryID := 1
		nodes := map[string]*formNode{}
		for _, n := range names {
			nodes[n] = &formNode{self: n + "/1"}
			nodes[n].announce(names)
		}
		for range 40 {
			name := names[rng.IntN(3)]
			n := nodes[name]
			if rng.IntN(12) == 0 {
				directoryID++
				nodes[name] = &formNode{self: fmt.Sprintf("%s/%d", name, directoryID)}
				nodes[name].announce(names)
				continue
			}
			peers := map[string]PeerView{}
			for _, p := range names {
				if p != name && rng.IntN(4) > 0 {
					announced := nodes[p].announced
					peers[p] = announced[max(0, len(announced)-1-rng.IntN(2))]
				}
			}
			m, _ := n.m.Advance("x", n.self, names, peers)
			n.m = m
			n.announce(names)
		}
		formations := map[string][]string{}
		for _, n := range nodes {
			if n.m.State == StateFormed {
				if !slices.Contains(n.m.Initial, n.self) {
					t.Fatalf("seed %d: %s formed without itself: %v", seed, n.self, n.m)
				}
				formations[n.m.Formation] = append(formations[n.m.Formation], n.self)
			}
		}
		if len(formations) > 1 {
			t.Fatalf("seed %d: two clusters: %v", seed, formations)
		}
	}
}

func TestTooManyNodesFormNoCluster(t *testing.T) {
	for nodes, want := range map[int]error{maxMembers: nil, maxMembers + 1: errTooManyFounders} {
		names := strings.Split("abcdefgh"[:nodes], "")
		peers := map[string]PeerView{}
		for _, name := range names[1:] {
			peers[name] = PeerView{Self: name + "/1", Names: names}
		}
		got, err := Membership{}.Advance("x", "a/1", names, peers)
		if promised := got.State == StatePromised; promised != (want == nil) || !errors.Is(err, want) {
			t.Errorf("with %d nodes, Advance returned %q, %v; want the error %v", nodes, got.State, err, want)
		}
	}
}
