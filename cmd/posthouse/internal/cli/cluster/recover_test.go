package cluster

import (
	"errors"
	"strings"
	"testing"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/offline"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/config"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/node"
	"github.com/posthouse/posthouse/raft"
)

func TestRecoveryRefusesStaleCopy(t *testing.T) {
	n := offline.Node{Config: &config.Config{}}
	p := node.RecoveryPreview{Members: []raft.MemberAssessment{
		{Name: "a", HasData: true, Newer: []uint32{1}}, {Name: "b", Err: errors.New("timeout")},
	}}
	if r := newRecoveryResult(n, p, recoveryFlags{allowIncomplete: true}); !strings.Contains(r.Refused, "--allow-stale") {
		t.Errorf("refusal %q, although a has a newer copy", r.Refused)
	}
	r := newRecoveryResult(n, p, recoveryFlags{allowStale: true})
	if r.Refused != "" || !strings.Contains(r.Warnings[len(r.Warnings)-1], "NO RESPONSE FROM b.") {
		t.Errorf("with --allow-stale: %+v", r)
	}
}

func TestEachLossNeedsItsOwnFlag(t *testing.T) {
	intact := raft.ReplicaAssessment{LastIndex: 9, Voter: true}
	stale := raft.ReplicaAssessment{LastIndex: 9, Voter: true, Stale: true}
	partial := raft.ReplicaAssessment{LastIndex: 9}
	missing := raft.ReplicaAssessment{}
	lost := []string{"b"}
	for _, tc := range []struct {
		shard   raft.ReplicaAssessment
		flags   recoveryFlags
		refusal string
	}{
		{intact, recoveryFlags{allowStale: true}, "shard 1 may be behind (stored on b); run `posthouse cluster export-shards` on b"},
		{intact, recoveryFlags{lost: lost}, ""},
		{intact, recoveryFlags{lost: []string{"x"}}, "not one of the other members"},
		{intact, recoveryFlags{lost: lost, giveUp: []int{1}}, "has survived"},
		{missing, recoveryFlags{giveUp: []int{1}}, "export-shards` on b"},
		{missing, recoveryFlags{lost: lost, allowIncomplete: true, allowStale: true}, "--give-up-shard 1"},
		{missing, recoveryFlags{lost: lost, giveUp: []int{2}}, "from 1 to 1"},
		{missing, recoveryFlags{lost: lost, giveUp: []int{1}}, ""},
		{stale, recoveryFlags{lost: lost, allowIncomplete: true}, "--allow-stale"},
		{stale, recoveryFlags{lost: lost, allowStale: true}, ""},
		{partial, recoveryFlags{lost: lost, allowStale: true}, "--allow-incomplete"},
		{partial, recoveryFlags{lost: lost, allowIncomplete: true}, ""},
	} {
		tc.shard.Group = 1
		tc.shard.Holders = lost
		tc.shard.Unchecked = lost
		p := node.RecoveryPreview{Merged: true, Replicas: []raft.ReplicaAssessment{intact, tc.shard},
			Members: []raft.MemberAssessment{{Name: "b", Err: errors.New("timeout")}}}
		r := newRecoveryResult(offline.Node{Config: &config.Config{}}, p, tc.flags)
		if !strings.Contains(r.Refused, tc.refusal) || (tc.refusal == "" && r.Refused != "") {
			t.Errorf("%s shard with %+v: refusal %q, want %q", r.Groups[1].State, tc.flags, r.Refused, tc.refusal)
		}
	}
}
