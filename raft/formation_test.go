package raft

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/posthouse/posthouse/test/harness/testenv"
)

// formNode simulates a node during formation. It may see outdated announcements from its peers.
type formNode struct {
	self      string
	m         membership
	announced []peerMembership // oldest first
}

func (n *formNode) announce(names []string) {
	n.announced = append(n.announced, peerMembership{Self: n.self, Names: names, Membership: n.m})
}

func TestFormation(t *testing.T) {
	names := []string{"a", "b", "c"}
	at := func(self string, m membership) peerMembership {
		return peerMembership{Self: self, Names: names, Membership: m}
	}
	all := []string{"a/1", "b/1", "c/1"}
	promised := membership{State: statePromised, Initial: all}
	formed := membership{State: stateFormed, Initial: all, Formation: formationID("x", all)}

	for _, tc := range []struct {
		name  string
		m     membership
		self  string
		peers map[string]peerMembership
		want  formationState
		err   error
	}{
		{name: "waits for all", self: "a/1", peers: map[string]peerMembership{"b": at("b/1", membership{})}, want: stateEmpty},
		{name: "promises when all are empty", self: "a/1", want: statePromised,
			peers: map[string]peerMembership{"b": at("b/1", membership{}), "c": at("c/1", membership{})}},
		{name: "waits for promises", self: "a/1", m: promised, want: statePromised,
			peers: map[string]peerMembership{"b": at("b/1", promised), "c": at("c/1", membership{})}},
		{name: "forms on all promises", self: "a/1", m: promised, want: stateFormed,
			peers: map[string]peerMembership{"b": at("b/1", promised), "c": at("c/1", promised)}},
		{name: "forms when a peer has formed", self: "a/1", m: promised, want: stateFormed,
			peers: map[string]peerMembership{"b": at("b/1", formed)}},
		{name: "emptied directory joins", self: "a/2", want: stateJoined,
			peers: map[string]peerMembership{"b": at("b/1", formed)}},
		{name: "emptied directory does not form without all", self: "a/2", want: stateEmpty,
			peers: map[string]peerMembership{"b": at("b/2", membership{})}},
		{name: "replaced while forming", self: "a/1", m: promised, want: statePromised, err: errHalfFormed,
			peers: map[string]peerMembership{"b": at("b/1", promised), "c": at("c/2", membership{})}},
		{name: "founder without its promise is a copy", self: "a/1", want: stateEmpty, err: errOldDirectory,
			peers: map[string]peerMembership{"b": at("b/1", formed)}},
		{name: "lists differ", self: "a/1", want: stateEmpty, err: errPeerListMismatch,
			peers: map[string]peerMembership{"b": {Self: "b/1", Names: []string{"a", "b"}}, "c": at("c/1", membership{})}},
		{name: "formed is final", self: "a/1", m: formed, want: stateFormed,
			peers: map[string]peerMembership{"b": at("b/2", membership{})}},
	} {
		t.Run(tc.name, func(t *testing.T) {
			got, err := tc.m.advance("x", tc.self, names, tc.peers)
			if got.State != tc.want || !errors.Is(err, tc.err) {
				t.Fatalf("advance = %q, %v; want %q, %v", got.State, err, tc.want, tc.err)
			}
		})
	}
	if m, err := (membership{}).advance("x", "a/1", []string{"a"}, nil); err != nil || m.State != statePromised {
		t.Fatalf("single-node cluster: %v %v", m, err)
	} else if m, err = m.advance("x", "a/1", []string{"a"}, nil); err != nil || m.State != stateFormed {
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
			peers := map[string]peerMembership{}
			for _, p := range names {
				if p != name && rng.IntN(4) > 0 {
					announced := nodes[p].announced
					peers[p] = announced[max(0, len(announced)-1-rng.IntN(2))]
				}
			}
			m, _ := n.m.advance("x", n.self, names, peers)
			n.m = m
			n.announce(names)
		}
		formations := map[string][]string{}
		for _, n := range nodes {
			if n.m.State == stateFormed {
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
