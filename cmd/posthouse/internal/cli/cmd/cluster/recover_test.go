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
	p := node.RecoveryPreview{Assessment: raft.Assessment{Members: []raft.MemberAssessment{
		{Name: "a", HasData: true, Newer: []uint32{1}}, {Name: "b", Err: errors.New("timeout")},
	}}}
	if r := newRecoveryResult(n, p, true, false); !strings.Contains(r.Refused, "--allow-stale") {
		t.Errorf("refusal %q, although a has a newer copy", r.Refused)
	}
	r := newRecoveryResult(n, p, false, true)
	if r.Refused != "" || !strings.Contains(r.Warnings[len(r.Warnings)-1], "NO RESPONSE FROM b.") {
		t.Errorf("with --allow-stale: %+v", r)
	}
}
