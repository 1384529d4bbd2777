package waypoint

import (
	"bytes"
	"fmt"
	"log/slog"
	"strings"
	"testing"
	"time"

	"github.com/posthouse/posthouse/raft"
	"github.com/posthouse/posthouse/storage"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// describeTestCluster describes a cluster whose meta is healthy on every live member. Each word of members is a name,
// and optionally a colon and the condition of that member's replica of shard 1.
func describeTestCluster(leader, members string) (c admin.Cluster) {
	roster := raft.Roster{Version: 1}
	groups := []Group{{ID: 0}, {ID: 1}}
	refusals := map[string]string{}
	for word := range strings.FieldsSeq(members) {
		name, condition, _ := strings.Cut(word, ":")
		roster.Nodes = append(roster.Nodes, raft.Peer{Name: name, Drained: condition == "drained", Leaving: condition == "leaving"})
		r := raft.Report{Node: name, Voter: true, Live: condition != "down", CaughtUp: true}
		if condition == "refused" {
			r.Live = false
			refusals[name] = "belongs to another cluster"
		}
		groups[0].Reports = append(groups[0].Reports, r)
		switch condition {
		case "joining":
			r.Voter, r.CaughtUp = false, false
		case "full":
			r.DiskLevel = storage.SpaceFull
		case "behind":
			r.CaughtUp = false
		case "damaged":
			r.Damaged, r.Problem = true, "checksum mismatch"
		case "emptied":
			r.Live = false
			groups[1].Reports = append(groups[1].Reports, raft.Report{Node: name, Live: true})
		}
		groups[1].Reports = append(groups[1].Reports, r)
	}
	groups[0].Status.LeaderNode, groups[1].Status.LeaderNode = "a", leader
	describeCluster(&c, roster, groups, refusals)
	return c
}

// Operators stop the next node on the strength of these numbers.
func TestG12HealthReportsToleratedFailuresAndProblems(t *testing.T) {
	for _, tc := range []struct {
		leader, members string
		tolerated       int
		lastState       admin.MemberState
		problem         string // "" if the cluster is not degraded
	}{
		{"a", "a", 0, admin.MemberVoter, ""},
		{"a", "a b c", 1, admin.MemberVoter, ""},
		{"a", "a b c:drained", 1, admin.MemberDrained, ""},
		{"a", "a b c d", 1, admin.MemberVoter, ""},
		{"a", "a b c d e", 2, admin.MemberVoter, ""},
		{"a", "a b c:down", 0, admin.MemberDown, "node c is down"},
		{"a", "a b c d:down e:down", 0, admin.MemberDown, "node d is down"},
		{"a", "a b c:refused", 0, admin.MemberRefused, "[belongs to another cluster;"},
		{"a", "a b c:behind", 0, admin.MemberBehind, "has not caught up yet in shard 1"},
		{"a", "a b c:full", 0, admin.MemberVoter, "the disk of node c is full"},
		{"a", "a b c d e:full", 1, admin.MemberVoter, "the disk of node e is full"},
		{"a", "a b c:damaged", 0, admin.MemberDamaged, "shard 1 on c is damaged: checksum mismatch"},
		{"a", "a b c:emptied", 0, admin.MemberJoining, "is not a voter yet in shard 1"},
		{"a", "a b c d:joining e:joining", 1, admin.MemberJoining, "node e is not a voter yet"},
		{"a", "a b c:leaving", 1, admin.MemberLeaving, "node c is being removed"},
		{"", "a b c", 0, admin.MemberVoter, "shard 1 has no leader"},
		{"", "a b:emptied c:emptied", 0, admin.MemberJoining, "posthouse cluster recover"},
	} {
		c := describeTestCluster(tc.leader, tc.members)
		if c.FailuresTolerated != tc.tolerated {
			t.Errorf("%s: tolerates %d failures, want %d", tc.members, c.FailuresTolerated, tc.tolerated)
		}
		if got := c.Nodes[len(c.Nodes)-1].State; got != tc.lastState {
			t.Errorf("%s: the last member is %s, want %s", tc.members, got, tc.lastState)
		}
		if c.Degraded != (tc.problem != "") || !strings.Contains(fmt.Sprint(c.Problems()), tc.problem) {
			t.Errorf("%s: degraded is %t with %q, want the problem %q", tc.members, c.Degraded, c.Problems(), tc.problem)
		}
		if (c.Health == string(admin.NoQuorum)) != strings.Contains(tc.problem, "recover") {
			t.Errorf("%s: recovery must be suggested exactly if there is no quorum: %q", tc.members, c.Problems())
		}
	}
}

func TestQuorumProblem(t *testing.T) {
	// Upper-case replicas are down.
	for replicas, want := range map[string]string{
		"abc":   "has no leader",
		"abC":   "has no leader",
		"aBC":   "has no quorum: no contact with B, C",
		"aB":    "has no quorum: no contact with B",
		"abcDE": "has no leader",
	} {
		list := []admin.Replica{{Node: "learner"}}
		for name := range strings.SplitSeq(replicas, "") {
			list = append(list, admin.Replica{Node: name, Voter: true, Live: name == strings.ToLower(name)})
		}
		if got := quorumProblem(list); got != want {
			t.Errorf("%s: got %q, want %q", replicas, got, want)
		}
	}
}

func TestDebouncer(t *testing.T) {
	for _, tc := range []struct{ name, samples, want string }{
		{"a lasting state is logged once", "aaaaaaaaaa", "a"},
		{"a brief change is not logged", "aaaabbaaaaa", "a"},
		{"changes in quick succession share a line", "aaaabcdddd", "ad"},
		{"a state that never settles is logged too", strings.Repeat("ab", 10), "b"},
	} {
		var d debouncer
		got := ""
		for state := range strings.SplitSeq(tc.samples, "") {
			if d.due(state) {
				got += state
			}
		}
		if got != tc.want {
			t.Errorf("%s: logged %q, want %q", tc.name, got, tc.want)
		}
	}
}

func TestLastingQuorumLossIsLoggedAtIntervalsUntilItEnds(t *testing.T) {
	var log bytes.Buffer
	q := quorumWatch{log: slog.New(slog.NewTextHandler(&log, nil)), delay: quorumLogDelay}
	for i, step := range []struct {
		problem string
		lasts   time.Duration
		lines   int // in total
	}{
		{"lost", quorumLogDelay - time.Second, 0},
		{"", time.Second, 0},
		{"lost", quorumLogDelay - time.Second, 0},
		{"lost", time.Second, 1},
		{"lost", quorumLogInterval - time.Second, 1},
		{"lost", time.Second, 2},
		{"", time.Minute, 3},
	} {
		for range step.lasts / sampleInterval {
			q.sample(step.problem)
		}
		if got := strings.Count(log.String(), "\n"); got != step.lines {
			t.Fatalf("step %d: got %d lines, want %d:\n%s", i, got, step.lines, &log)
		}
	}
}
