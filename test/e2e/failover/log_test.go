package failover

import (
	"fmt"
	"regexp"
	"strings"
	"testing"

	"github.com/posthouse/posthouse/test/harness/actor"
	"github.com/posthouse/posthouse/test/harness/cluster"
	"github.com/posthouse/posthouse/test/harness/testenv"
)

// A failover and the node's return take a few lines of the log, however many shards there are. The Raft library's lines
// appear only at the debug level.
func TestFailoverIsLoggedInAFewLines(t *testing.T) {
	testenv.SoakOnly(t)
	const (
		healthy  = `level=INFO msg="cluster is healthy.* failures-tolerated=1`
		maxLines = 14
	)
	s := begin(t, cluster.Options{Env: map[string]string{"POSTHOUSE_CLUSTER_SHARDS": "12"}})
	victim, observer, verbose := s.Cluster.Nodes[0], s.Cluster.Nodes[1], s.Cluster.Nodes[2]
	verbose.Kill()
	verbose.Setenv(t, "POSTHOUSE_LOG_LEVEL", "debug")
	verbose.Restart()
	s.Cluster.WaitReady(actor.Timeout)
	s.Cluster.WaitBalanced(actor.Timeout)

	from := 0
	await := func(n *cluster.Node, pattern string) {
		t.Helper()
		log := func() string { return n.Log()[from:] }
		re := regexp.MustCompile(pattern)
		s.Eventually(func() bool { return re.MatchString(log()) }, func() string {
			return fmt.Sprintf("node %s has not logged %s:\n%s", n.Name, pattern, log())
		})
	}
	await(observer, healthy)
	await(observer, ` leaders="`+victim.Name+`: meta`)
	from = len(observer.Log())

	s.Step("node %s, which leads meta and four shards, is killed", victim.Name)
	victim.Kill()
	await(observer, `msg="peer is unreachable" part=raft peer=`+victim.Name+` error=.`)
	await(observer, `level=WARN msg="cluster is degraded".* nodes="`+victim.Name+`: down" failures-tolerated=0`)
	// The followers wait for a heartbeat timeout of 600 ms before they hold an election.
	await(observer, `msg="leaders have changed".* leaders=".*meta.*" previous=\S*`+victim.Name+`\S* leaderless-for=([6-9]\d\dms|[\d.]+s)`)

	s.Step("it returns, and gets its groups back")
	victim.Restart()
	await(observer, `msg="peer is reachable" part=raft peer=`+victim.Name)
	await(observer, healthy+` degraded-for=\d`)
	await(observer, `(?s)cluster is healthy.*msg="leaders have changed"[^\n]* leaders="`+victim.Name+`: meta`)
	s.Cluster.WaitBalanced(actor.Timeout)

	if log := observer.Log()[from:]; strings.Count(log, "\n") > maxLines {
		t.Errorf("node %s logged more than %d lines:\n%s", observer.Name, maxLines, log)
	}
	raw := regexp.MustCompile(`.*(hashicorp/raft|heartbeat|appendEntries|requestVote|pre-vote|failed to contact).*`)
	if line := raw.FindString(observer.Log() + victim.Log()); line != "" {
		t.Errorf("a line of the Raft library is logged at the default level: %s", line)
	}
	from = 0
	await(verbose, `level=DEBUG msg="failed to heartbeat to".* library=hashicorp/raft`)
}
