package cluster

import (
	"encoding/json"
	"net/http"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/clitest"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/exit"
	"github.com/posthouse/posthouse/waypoint/admin"
)

const getDetails = "GET /v1/cluster?details=true"

// clusterOf returns a view with one group, led by a, and a member for each replica.
func clusterOf(replicas ...admin.Replica) admin.Cluster {
	c := admin.Cluster{ID: "test", Node: "a", Version: 1, Groups: []admin.Group{{ID: 1, Name: "shard 1", Leader: "a", Replicas: replicas}}}
	for _, r := range replicas {
		if r.Voter {
			c.Groups[0].Voters = append(c.Groups[0].Voters, r.Node)
		}
		if !r.Replaced {
			c.Nodes = append(c.Nodes, admin.Member{Name: r.Node, State: admin.MemberVoter, Live: r.Live, Status: &admin.Node{Ready: true}})
		}
	}
	return c
}

func voter(name string) admin.Replica { return admin.Replica{Node: name, Voter: true, Live: true} }

func TestClusterStatusShowsReplicasAndFailsIfDegraded(t *testing.T) {
	c := clusterOf(
		admin.Replica{Node: "a", Voter: true, Live: true, Lag: 3},
		admin.Replica{Node: "b", Voter: true, Live: true, Damaged: true, Problem: "is damaged: checksum mismatch"},
		admin.Replica{Node: "c", Voter: true, Replaced: true},
		admin.Replica{Node: "c", Live: true, CatchingUp: true, Lag: 7},
		admin.Replica{Node: "d"},
	)
	c.Nodes[1].State = admin.MemberDamaged
	c.AddConditions(admin.NodeDrained.Newf("node a is drained"))
	for _, degraded := range []bool{false, true} {
		wantCode, wantErr := 0, ""
		if degraded {
			wantCode, wantErr = exit.Failed, "degraded: node d is down"
			c.AddConditions(admin.NodeDown.Newf("node d is down"))
		}
		url, _ := clitest.FakeAPI(t, map[string]any{getDetails: c})
		code, out, stderr := posthouse.Run("cluster", "status", "--api", url)
		got := strings.Join(strings.Fields(out+stderr), " ")
		for _, want := range []string{
			"b damaged", "a,b,c", "a (3) b (damaged) c (replaced) c (7, catching up) d (down, catching up)",
			"can tolerate 0 more failures", "warning: node a is drained", wantErr,
		} {
			if code != wantCode || !strings.Contains(got, want) {
				t.Errorf("want exit %d and %q, got exit %d\n%s%s", wantCode, want, code, out, stderr)
			}
		}
	}
}

func TestClusterStatusStartsWithTheVerdict(t *testing.T) {
	const tolerance = ", as seen from node a\nthe cluster can tolerate 0 more failures\n"
	for want, kind := range map[string]admin.ConditionKind{
		"cluster test is healthy" + tolerance + "warning: the cause":                   admin.NodeDrained,
		"cluster test is degraded" + tolerance + "degraded: the cause":                 admin.NodeDown,
		"cluster test is unhealthy (cannot-store)" + tolerance + "critical: the cause": admin.CannotStore,
	} {
		c := clusterOf(voter("a"))
		c.AddConditions(kind.Newf("the cause"))
		url, _ := clitest.FakeAPI(t, map[string]any{getDetails: c})
		if _, out, _ := posthouse.Run("cluster", "status", "--api", url); !strings.HasPrefix(out, want) {
			t.Errorf("want the prefix %q, got\n%s", want, out)
		}
	}
}

func TestClusterStatusWithoutAQuorumAgreesWithItsVerdict(t *testing.T) {
	c := clusterOf(voter("a"))
	c.AddConditions(admin.NoQuorum.Newf("the cause"))
	status := func() (out, stderr string) {
		url, _ := clitest.FakeAPI(t, map[string]any{getDetails: c})
		_, out, stderr = posthouse.Run("cluster", "status", "--api", url)
		return out, stderr
	}
	c.Groups = append(c.Groups, admin.Group{Name: "shard 2"})
	out, _ := status()
	clitest.WantOrder(t, out, "is unhealthy (no-quorum)", "some groups have no leader")

	for i := range c.Groups {
		c.Groups[i].Leader = ""
	}
	out, stderr := status()
	clitest.WantOrder(t, out+stderr, "is unhealthy (no-quorum)", "no group has a leader", "the cluster is unhealthy (no-quorum):")
}

func TestClusterStatusShowsTermsAndIndexesOnlyOnRequest(t *testing.T) {
	c := clusterOf(voter("a"))
	c.Groups[0].Term = 77
	c.Groups[0].Applied = 4711
	c.AddConditions()
	url, _ := clitest.FakeAPI(t, map[string]any{getDetails: c})
	plain := posthouse.Step(t, "cluster status --api "+url, 0, "shard 1")
	for _, detail := range []string{"TERM", "77", "APPLIED", "4711"} {
		posthouse.Step(t, "cluster status --raft --api "+url, 0, detail)
		if strings.Contains(plain, detail) {
			t.Errorf("%s appears without --raft:\n%s", detail, plain)
		}
	}
}

func TestParsePeer(t *testing.T) {
	for text, want := range map[string]string{
		"d=10.0.0.4":           "10.0.0.4:7100 10.0.0.4:7101",
		"d=D.example.com:1:2":  "d.example.com:1 d.example.com:2",
		"d=fd00::1:2":          "[fd00::1:2]:7100 [fd00::1:2]:7101",
		"d=[fd00::1]:7110:711": "[fd00::1]:7110 [fd00::1]:711",

		"d": "", "=host": "", "d=": "", "d=host:7100": "", "d=host:1:1": "", "d=host:1:70000": "", "d=0.0.0.0": "",
	} {
		p, err := parsePeer(text)
		if (err != nil) != (want == "") || (err == nil && p.Raft+" "+p.Router != want) {
			t.Errorf("%s: got %+v, %v; want %q", text, p, err, want)
		}
	}
}

func TestChangeShowsProgressUntilFinished(t *testing.T) {
	for want, r := range map[string]admin.Replica{
		"d: waiting for the node to respond":       {},
		"d: shard 1: copied 1MiB of about 8MiB":    {Live: true, CopiedBytes: 1 << 20, TotalBytes: 8 << 20},
		"d: shard 1: log entries left to copy: 12": {Live: true, Applied: 1, Lag: 12},
		"d: shard 1: copied; becoming a voter":     {Live: true, Voter: true, CatchingUp: true},
	} {
		r.Node = "d"
		url, _ := clitest.FakeAPI(t, map[string]any{
			getDetails:                              clusterOf(voter("a"), r),
			"POST /v1/cluster/members?dry-run=true": admin.MemberChange{},
			"POST /v1/cluster/members":              admin.MemberChange{Version: 1},
		})
		code, _, stderr := posthouse.Run("cluster", "add", "d=host", "--wait", "1ms", "--api", url)
		if code != exit.Failed || !strings.Contains(stderr, want) || !strings.Contains(stderr, "the cluster continues") {
			t.Errorf("want %q, got exit %d: %s", want, code, stderr)
		}
	}
}

func TestAddWaitsBrieflyUntilTheMembersHaveConnected(t *testing.T) {
	connected := clusterOf(voter("a"), voter("b"), voter("c"))
	connected.FailuresTolerated = 1
	connecting := clusterOf(voter("a"), voter("b"), voter("c"))
	connecting.AddConditions(admin.NotReady.Newf("node b has not connected to the router port of node c yet"))
	unrelated := connected
	unrelated.AddConditions(admin.NotReady.Newf("node d is being removed"))
	for _, tc := range []struct {
		wait  string
		views []admin.Cluster // before the change, when it has finished, and at each later poll
	}{
		{"1m", []admin.Cluster{connecting, connecting, connecting, connected}},
		{"1ns", []admin.Cluster{connecting, connecting, unrelated}}, // The wait times out, but the command reports the latest view.
	} {
		var polls atomic.Int32
		url := clitest.FakeNode(t, http.StatusOK, func(w http.ResponseWriter, r *http.Request) {
			if r.Method == http.MethodPost {
				json.NewEncoder(w).Encode(admin.MemberChange{Version: 1})
				return
			}
			json.NewEncoder(w).Encode(tc.views[min(int(polls.Add(1)), len(tc.views))-1])
		})
		const want = "added b, c; the cluster can tolerate 1 more failure"
		code, out, stderr := posthouse.Run("cluster", "add", "b=host-b", "c=host-c", "--wait", tc.wait, "--api", url)
		if code != 0 || !strings.Contains(out, want) {
			t.Errorf("--wait %s: want %q, got exit %d: %s%s", tc.wait, want, code, out, stderr)
		}
	}
}

func TestWaitForReadinessUsesOnlyTheRestOfWait(t *testing.T) {
	for _, tc := range []struct{ wait, elapsed, want time.Duration }{
		{wait: 0, elapsed: time.Hour, want: readinessWait},
		{wait: time.Minute, elapsed: time.Second, want: readinessWait},
		{wait: time.Minute, elapsed: 55 * time.Second, want: 5 * time.Second},
		{wait: time.Minute, elapsed: time.Minute, want: time.Nanosecond},
	} {
		if got := readinessLimit(tc.wait, tc.elapsed); got != tc.want {
			t.Errorf("--wait %v after %v: got %v, want %v", tc.wait, tc.elapsed, got, tc.want)
		}
	}
}

func TestAddReportsTheProblemsThatRemain(t *testing.T) {
	const problem = "node b has not connected to the router port of node c yet"
	view := clusterOf(voter("a"), voter("b"), voter("c"))
	view.AddConditions(admin.NotReady.Newf(problem))
	url := clitest.FakeNode(t, http.StatusOK, func(w http.ResponseWriter, r *http.Request) {
		if r.Method == http.MethodPost {
			json.NewEncoder(w).Encode(admin.MemberChange{Version: 1, Nodes: []admin.Peer{{Name: "a"}, {Name: "b"}, {Name: "c"}}, ToleratedAfter: 1})
			return
		}
		json.NewEncoder(w).Encode(view)
	})
	code, out, stderr := posthouse.Run("cluster", "add", "b=host-b", "c=host-c", "--wait", "1ns", "--output", "json", "--api", url)
	var result changeResult
	if err := json.Unmarshal([]byte(out), &result); code != 0 || err != nil {
		t.Fatalf("exit %d, %v: %s%s", code, err, out, stderr)
	}
	if result.ToleratedAfter != 0 {
		t.Errorf("failuresToleratedAfter is the prediction %d, want the cluster's current value 0", result.ToleratedAfter)
	}
	if len(result.Warnings) != 1 || !strings.Contains(result.Warnings[0], problem) || !strings.Contains(stderr, "warning: "+result.Warnings[0]) {
		t.Errorf("want a warning with %q in both outputs, got %s%s", problem, out, stderr)
	}
}

// A warning can contain text from a node. A newline in that text must not let the node forge a line of the command's output.
func TestWarningFromANodeStaysOnOneLine(t *testing.T) {
	url := clitest.FakeNode(t, http.StatusOK, func(w http.ResponseWriter, r *http.Request) {
		if r.Method == http.MethodPost {
			json.NewEncoder(w).Encode(admin.MemberChange{Warnings: []string{"zone z\nremoved b"}})
			return
		}
		json.NewEncoder(w).Encode(clusterOf(voter("a"), voter("b"), voter("c")))
	})
	const want = `warning: zone z\nremoved b` + "\n"
	code, _, stderr := posthouse.Run("cluster", "rebalance", "--dry-run", "--api", url)
	if code != 0 || !strings.Contains(stderr, want) {
		t.Errorf("want %q, got exit %d: %q", want, code, stderr)
	}
}

func TestRemovalNeedsConfirmationAndAnotherMember(t *testing.T) {
	for args, want := range map[string]string{
		"remove c":           "pass --yes",
		"replace c d=host":   "pass --yes",
		"replace c=host":     "pass --yes",
		"remove c --dry-run": "failures tolerated:  1 -> 0",
		"remove a --yes":     "set --api to a member that stays",
	} {
		url, requests := clitest.FakeAPI(t, map[string]any{
			getDetails:                              clusterOf(voter("a"), voter("b"), voter("c")),
			"GET /v1/node":                          admin.Node{Name: "a"},
			"POST /v1/cluster/members?dry-run=true": admin.MemberChange{ToleratedBefore: 1},
		})
		_, out, stderr := posthouse.Run(strings.Fields("cluster " + args + " --api " + url)...)
		if !strings.Contains(out+stderr, want) || slices.Contains(*requests, "POST /v1/cluster/members") {
			t.Errorf("%s: want %q and no change, got %q\n%s%s", args, want, *requests, out, stderr)
		}
	}
}

func TestRemovalOfAMemberThatHasLeftIgnoresBlockedMoves(t *testing.T) {
	for _, tc := range []struct {
		flag, blocked string
		code          int
		want          string
	}{
		{"--wait=1ms", "node d is down", 0, "Other moves are still blocked"},
		{"--wait=1ms", "", exit.Failed, "shard 1 from c to d"},
		{"--no-wait", "", 0, "Disable the service of b"},
	} {
		view := clusterOf(voter("a"), voter("c"), admin.Replica{Node: "d"})
		view.Groups[0].Placement = []string{"a", "d"}
		view.Moves = []admin.ReplicaMove{{Shard: 1, From: "c", To: "d", Started: true, Blocked: tc.blocked}}
		url, _ := clitest.FakeAPI(t, map[string]any{
			getDetails:                              view,
			"GET /v1/node":                          admin.Node{Name: "a"},
			"POST /v1/cluster/members?dry-run=true": admin.MemberChange{Moves: view.Moves},
			"POST /v1/cluster/members":              admin.MemberChange{Version: 1, Moves: view.Moves},
		})
		code, out, stderr := posthouse.Run("cluster", "remove", "b", "--yes", tc.flag, "--api", url)
		if got := out + stderr; code != tc.code || !strings.Contains(got, tc.want) || strings.Contains(got, "Do not stop") {
			t.Errorf("%+v: got exit %d\n%s", tc, code, got)
		}
	}
}

func TestG12NewDiskNeedsAQuorumOfTheOthers(t *testing.T) {
	behind := admin.Replica{Node: "c", Voter: true, Live: true, CatchingUp: true}
	threeVoters := func(tolerated int, diskOfB string) admin.Cluster {
		view := clusterOf(voter("a"), voter("b"), voter("c"))
		view.Groups[0].FailuresTolerated = tolerated
		view.Nodes[1].Disk = diskOfB
		return view
	}
	justStopped := threeVoters(0, "ok")
	justStopped.Nodes[1].Status = nil
	downAndAnotherJustStopped := clusterOf(voter("a"), admin.Replica{Node: "b", Voter: true}, voter("c"))
	downAndAnotherJustStopped.Nodes[2].Status = nil
	// Only the count of the other voters protects this cluster, because a member with a full disk is not a healthy voter.
	fullAndAnotherDown := clusterOf(voter("a"), voter("b"), admin.Replica{Node: "c", Voter: true})
	fullAndAnotherDown.Nodes[1].Disk = "full"
	for name, tc := range map[string]struct {
		view admin.Cluster
		safe bool
	}{
		"three voters":       {threeVoters(1, "ok"), true},
		"a link is broken":   {threeVoters(0, "ok"), false},
		"its disk is full":   {threeVoters(0, "full"), true},
		"it is down":         {clusterOf(voter("a"), admin.Replica{Node: "b", Voter: true}, voter("c")), true},
		"two voters":         {clusterOf(voter("a"), voter("b")), false},
		"another is down":    {clusterOf(voter("a"), voter("b"), admin.Replica{Node: "c", Voter: true}), false},
		"another is behind":  {clusterOf(voter("a"), voter("b"), behind), false},
		"it is not a member": {clusterOf(voter("a")), false},

		"its disk is full, and another is down": {fullAndAnotherDown, false},
		"it has just stopped, but seems live":   {justStopped, true},
		"it is down, and another just stopped":  {downAndAnotherJustStopped, false},
	} {
		if err := checkNewDisk(tc.view, "b"); (err == nil) != tc.safe {
			t.Errorf("%s: got %v, want safe: %t", name, err, tc.safe)
		}
	}
}

func TestG12UnfinishedRemovalKeepsTheData(t *testing.T) {
	change := memberChange{Remove: []string{"a"}}
	for _, finished := range []bool{false, true} {
		steps := strings.Join(change.nextSteps(nil, finished), "\n")
		if strings.Contains(steps, "you can delete") != finished || strings.Contains(steps, "Do not stop a") == finished {
			t.Errorf("finished is %t, and the steps are:\n%s", finished, steps)
		}
	}
}

func TestChangeWarnings(t *testing.T) {
	change := memberChange{Remove: []string{"a"}, Add: []admin.Peer{{Name: "d"}}}
	for want, nodes := range map[string][]admin.Member{
		"":                     {{Name: "a", State: admin.MemberDown}, {Name: "b"}, {Name: "d", State: admin.MemberDown}},
		"b is already leaving": {{Name: "a"}, {Name: "b", State: admin.MemberLeaving}},
		"b is damaged":         {{Name: "a"}, {Name: "b", State: admin.MemberDamaged}},
		"b is down":            {{Name: "a"}, {Name: "b", State: admin.MemberDown}},
	} {
		if got := strings.Join(change.warnings(admin.Cluster{Nodes: nodes}), ""); !strings.Contains(got, want) || (want == "" && got != "") {
			t.Errorf("got %q, want %q", got, want)
		}
	}
}

func TestReplacementWaitsForAnEarlierRemoval(t *testing.T) {
	change := memberChange{Add: []admin.Peer{{Name: "c"}}, Remove: []string{"b"}}
	lines, err := change.pending(admin.Cluster{Nodes: []admin.Member{
		{Name: "a", State: admin.MemberLeaving}, {Name: "c", Live: true, Status: &admin.Node{Ready: true}},
	}})
	if err != nil || len(lines) != 1 || !strings.HasPrefix(lines[0], "a: leaving") {
		t.Errorf("got %q, %v; want to wait for a", lines, err)
	}
}

// Scripts stop the next node if the code is 0, or 5 with full disks.
func TestG18StatusHasAnExitCodeForEachVerdict(t *testing.T) {
	for _, tc := range []struct {
		kinds          []admin.ConditionKind
		code, withWait int
	}{
		{nil, 0, 0},
		{[]admin.ConditionKind{admin.Dropping, admin.CertificateExpiring}, 0, 0},
		{[]admin.ConditionKind{admin.CannotStore}, exit.Full, 0},
		{[]admin.ConditionKind{admin.CannotStore, admin.NodeDown}, exit.Failed, exit.Failed},
		{[]admin.ConditionKind{admin.ReplicasDiffer}, exit.Failed, exit.Failed},
	} {
		var c admin.Cluster
		c.AddConditions()
		for _, kind := range tc.kinds {
			c.AddConditions(kind.Newf("something is wrong"))
		}
		url, _ := clitest.FakeAPI(t, map[string]any{getDetails: c})
		if code, _, _ := posthouse.Run("cluster", "status", "--api", url); code != tc.code {
			t.Errorf("%v: the exit code is %d, want %d", tc.kinds, code, tc.code)
		}
		if code, _, _ := posthouse.Run("cluster", "status", "--wait", "1ms", "--api", url); code != tc.withWait {
			t.Errorf("%v: with --wait, the exit code is %d, want %d", tc.kinds, code, tc.withWait)
		}
	}
}

func TestStatusSaysWhatItWasWaitingFor(t *testing.T) {
	var c admin.Cluster
	c.AddConditions(admin.NotReady.Newf("the disk of node c is full"))
	url, _ := clitest.FakeAPI(t, map[string]any{getDetails: c})
	_, _, stderr := posthouse.Run("cluster", "status", "--wait", "1ms", "--api", url)
	clitest.WantOrder(t, stderr, "--wait has timed out, because the cluster is degraded:", "the disk of node c is full")
}

// A member reads cluster.nodes only at startup, so the status warns about it even after the operator has edited the file.
func TestAddAnnouncesTheWarningThatLastsUntilARestart(t *testing.T) {
	var change memberChange
	change.Add = []admin.Peer{{Name: "d"}}
	var afterInit strings.Builder
	printAddedNodes(&afterInit, clusterFiles{Nodes: []member{{Name: "d"}}})
	for _, steps := range []string{strings.Join(change.nextSteps(nil, true), "\n"), afterInit.String()} {
		if !strings.Contains(steps, "shows a warning") || !strings.Contains(steps, "until it restarts") {
			t.Errorf("the steps do not announce the warning:\n%s", steps)
		}
	}
}
