package membership

import (
	"slices"
	"strings"
	"testing"

	"github.com/posthouse/posthouse/raft/internal/placement"
)

// moveScene is a cluster of the nodes a to e, in which a leads a group. Each letter of a string is a node.
type moveScene struct {
	hosts           string // of group 1
	voters          string
	leaving, down   string
	moving, planned []placement.Move
}

func move(from, to string) []placement.Move { return []placement.Move{{Group: 1, From: from, To: to}} }

func (s moveScene) roster() Roster {
	r := Roster{Replicas: 3, Placement: placement.Layout{1: strings.Split(s.hosts, "")}, Moving: s.moving, Planned: s.planned}
	for name := range strings.SplitSeq("abcde", "") {
		r.Nodes = append(r.Nodes, Peer{Name: name, Leaving: strings.Contains(s.leaving, name)})
	}
	return r
}

func (s moveScene) view(group uint32) GroupView {
	v := GroupView{Group: group, Roster: s.roster(), Candidates: map[string]Candidate{}}
	for name := range strings.SplitSeq(s.voters, "") {
		v.Members = append(v.Members, Member{Replica: name, Node: name, Voter: true, Self: name == "a"})
		if !strings.Contains(s.down, name) {
			v.Candidates[name] = Candidate{Server: name, Running: true, Intact: true, Current: true}
		}
	}
	return v
}

func TestNextStepDuringMoves(t *testing.T) {
	for _, tc := range []struct {
		name  string
		group uint32
		scene moveScene
		want  Step
	}{
		{"the source goes once the destination votes", 1,
			moveScene{hosts: "abd", voters: "abcd", moving: move("c", "d")}, Step{RemoveServer, "c"}},
		{"a leaving source that is down stays until then", 1,
			moveScene{hosts: "abd", voters: "abc", leaving: "c", down: "c", moving: move("c", "d")}, Step{}},
		{"and it stays in group 0", 0,
			moveScene{hosts: "abd", voters: "abcde", leaving: "c", down: "c", moving: move("c", "d")}, Step{}},
		{"a recovered replica stays until the lost hosts are replaced", 1,
			moveScene{hosts: "bcd", voters: "ab", leaving: "cd", planned: move("c", "a")}, Step{}},
		{"a group that shrinks first removes the voter that is down", 1,
			moveScene{hosts: "ad", voters: "abd", leaving: "bcde", down: "d", moving: move("b", "")}, Step{RemoveServer, "d"}},
	} {
		if got, _ := tc.scene.view(tc.group).NextStep(); got != tc.want {
			t.Errorf("%s: got %+v, want %+v", tc.name, got, tc.want)
		}
	}
}

func TestMoveWaitsForDiskSpaceOnlyIfItHasToCopy(t *testing.T) {
	for _, tc := range []struct {
		name     string
		voters   string
		received int64
		waits    bool
	}{
		{name: "nothing is copied", voters: "abc", waits: true},
		{name: "a part is copied", voters: "abc", received: 30},
		{name: "the destination votes", voters: "abcd"},
	} {
		var nodes []*NodeStatus
		for name := range strings.SplitSeq("abcd", "") {
			replica := GroupStatus{ID: 1, Replica: name, Leader: name == "a", Voters: strings.Split(tc.voters, ""), Size: 100}
			replica.Transfer.Received = tc.received
			nodes = append(nodes, &NodeStatus{Self: name, Total: 1000, Free: 80, Groups: []GroupStatus{replica}})
		}
		moves := DescribeMoves(moveScene{hosts: "abd", moving: move("c", "d")}.roster(), nodes)
		lacksSpace := func(m MoveStatus) bool { return strings.Contains(m.Obstacle, "d has too little disk space") }
		if slices.ContainsFunc(moves, lacksSpace) != tc.waits {
			t.Errorf("%s: got %+v, want waiting for space: %t", tc.name, moves, tc.waits)
		}
	}
}

// statuses returns those of the nodes that are not down.
func (s moveScene) statuses() (nodes []*NodeStatus) {
	voters := strings.Split(s.voters, "")
	for name := range strings.SplitSeq("abcde", "") {
		if !strings.Contains(s.down, name) {
			replica := GroupStatus{ID: 1, Replica: name, Leader: name == "a", Voters: voters, Members: voters}
			nodes = append(nodes, &NodeStatus{Self: name, Groups: []GroupStatus{replica}})
		}
	}
	return nodes
}

func TestOnlyARepairOvertakesABlockedMove(t *testing.T) {
	blocked := move("c", "d")
	both := slices.Concat(blocked, move("b", "e"))
	for _, tc := range []struct {
		name   string
		scene  moveScene
		moving []placement.Move
	}{
		{"a repair passes a planned move",
			moveScene{hosts: "abc", voters: "abc", leaving: "b", down: "bd", planned: both}, move("b", "e")},
		{"a repair undoes a started move",
			moveScene{hosts: "abd", voters: "abc", leaving: "b", down: "bd", moving: blocked, planned: move("b", "e")}, move("b", "e")},
		{"a repair to that move's source waits",
			moveScene{hosts: "abd", voters: "abc", leaving: "b", down: "bd", moving: blocked, planned: move("b", "c")}, blocked},
		{"another move waits",
			moveScene{hosts: "abc", voters: "abc", down: "d", planned: both}, nil},
		{"after a recovery, a repair does not wait for another lost host",
			moveScene{hosts: "abd", voters: "a", leaving: "b", down: "bd", planned: move("b", "e")}, move("b", "e")},
	} {
		before := tc.scene.roster()
		after := Reconcile(before, tc.scene.statuses())
		if !slices.Equal(after.Moving, tc.moving) {
			t.Errorf("%s: the started moves are %v, want %v", tc.name, after.Moving, tc.moving)
		}
		if got, want := after.Final().Placement[1], before.Final().Placement[1]; !slices.Equal(got, want) {
			t.Errorf("%s: the moves lead to %v, want %v", tc.name, got, want)
		}
		for _, m := range DescribeMoves(after, tc.scene.statuses()) {
			if !m.Started && !strings.Contains(m.Obstacle, "node d is down") {
				t.Errorf("%s: a waiting move does not name the cause: %+v", tc.name, m)
			}
		}
	}
}

func TestRepairAvoidsADestinationThatIsDown(t *testing.T) {
	scene := moveScene{hosts: "abc", voters: "abc", leaving: "b", down: "bd"}
	r := scene.roster()
	r.Placement[2] = []string{"a", "c", "e"} // so d is the emptiest node
	r.replan(scene.statuses(), nil)
	if want := slices.Concat(move("b", "e"), move("e", "d")); !slices.Equal(r.Planned, want) {
		t.Errorf("got the plan %v, want %v", r.Planned, want)
	}
}
