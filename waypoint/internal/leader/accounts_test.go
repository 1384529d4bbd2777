package leader

import (
	"fmt"
	"maps"
	"slices"
	"testing"
	"time"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
)

func (ts *testShard) subscribeNamed(owner, name, address string, limits model.Limits) uint64 {
	ts.subs++
	start := &pb.StartCursor{Sub: ts.subs, Address: address, Owner: owner, Name: name, Limits: limits.Encode(), Shared: owner == model.QueueOwner}
	ts.request(&pb.UpdateCursorsRequest{Start: []*pb.StartCursor{start}}, nil)
	return ts.subs
}

func TestDiskUseCountsASharedBacklogOnceForEachUser(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		small := ts.subscribeNamed("alice", "small", "n.b", model.Limits{})
		ts.subscribeNamed("alice", "first", "n.a", model.Limits{})
		ts.subscribeNamed("alice", "second", "n.a", model.Limits{})
		ts.subscribeNamed("bob", "full", "n.a", keepingOverflow(1))
		ts.subscribeNamed("carol", "empty", "n.c", model.Limits{})
		ts.retain("n.#", model.Limits{})
		c := ts.connect("r1", 1)
		c.publish("n.a", "1", "2", "3")
		c.publish("n.b", "4")
		size := ts.cursor(small).Backlog.Bytes

		use := new(pb.DiskUseResponse)
		ts.request(&pb.DiskUseRequest{Limit: 4}, use)
		var got []string
		for _, b := range use.Backlogs {
			got = append(got, fmt.Sprint(b.Name.Name, " ", b.Bytes/size, " ", b.RecoverableBytes/size))
		}
		if want := []string{"n.# 4 0", "first 3 0", "second 3 0", "full 3 2"}; !slices.Equal(got, want) {
			t.Errorf("backlogs: got %q, want %q", got, want)
		}
		users := map[string]uint64{"alice": 4 * size, "bob": 3 * size, model.RetentionOwner: 4 * size}
		if use.Count != 5 || use.Bytes != 14*size || !maps.Equal(use.Users, users) {
			t.Errorf("got %v, want 5 backlogs with 14 messages of %d bytes, and the users %v", use, size, users)
		}
	})
}

// wantLosses compares the rows, which are followed by the totals.
func (ts *testShard) wantLosses(req *pb.LossesRequest, want ...string) {
	ts.t.Helper()
	losses := new(pb.LossesResponse)
	ts.request(req, losses)
	var got []string
	add := func(name string, g *pb.DropGroup) {
		got = append(got, fmt.Sprint(name, " ", g.Cause, " ", g.Messages,
			remark("kept", g.Recoverable), remark("redelivered", g.Redelivered), remark("replay from", g.ReplayFrom)))
	}
	for _, row := range losses.Rows {
		add(row.Name.Name, row.Drops)
	}
	for _, sum := range losses.Causes {
		add("all", sum)
	}
	if !slices.Equal(got, want) {
		ts.t.Errorf("losses:\n got %q\nwant %q", got, want)
	}
}

func TestG17LossesOfAllSubscriptions(t *testing.T) {
	withShard(t, atNewestLevel, func(t *testing.T, ts *testShard) {
		ts.retain("n.a", model.Limits{})
		ts.subscribeNamed("alice", "keeps", "n.a", keepingOverflow(3))
		erases := ts.subscribeNamed("bob", "erases", "n.a", model.Limits{MaxMessages: 1})
		ts.subscribeNamed(model.QueueOwner, "jobs", "n.jobs", model.Limits{MaxMessages: 1, Overflow: model.OverflowDropNewest})
		c := ts.connect("r1", 1)
		c.publish("n.a", "1", "2", "3", "4", "5")
		ts.sleep(time.Minute)
		since := ts.raft.Timeline().Wall(ts.raft.Now()) - 1000
		c.publish("n.jobs", "6")
		c.publish("n.jobs", "7")

		ts.wantLosses(&pb.LossesRequest{Limit: 2},
			"erases max-messages 4, replay from 1", "keeps max-messages 2, kept 2", "all max-messages 7, kept 2")
		jobs := []string{"jobs max-messages 1", "all max-messages 1"}
		ts.wantLosses(&pb.LossesRequest{Limit: 9, Filter: &pb.DropFilter{Since: since}}, jobs...)
		ts.wantLosses(&pb.LossesRequest{Limit: 9, Owner: model.QueueOwner}, jobs...)
		ts.wantLosses(&pb.LossesRequest{Limit: 9, Viewer: new("carol"), ViewerPatterns: []string{"n.#"}}, jobs...)
		ts.wantLosses(&pb.LossesRequest{Limit: 9, Viewer: new("alice"), ViewerPatterns: []string{"n.a"}},
			"keeps max-messages 2, kept 2", "all max-messages 2, kept 2")
		ts.wantLosses(&pb.LossesRequest{Limit: 9, Viewer: new("alice"), ViewerPatterns: []string{"n.a"}, Owner: "bob"})
		ts.wantLosses(&pb.LossesRequest{Limit: 9, Viewer: new("alice"), ViewerPatterns: []string{"n.b"}})

		found := new(pb.FindResponse)
		ts.request(findSeq(1), found)
		if len(found.Findings) != 2 || found.Findings[0].ReplayFrom != 0 || found.Findings[1].ReplayFrom != 1 {
			t.Errorf("found %v, want only the erased message to be replayable", found)
		}

		// Each seek reports only what it has skipped itself.
		ts.setLimits(erases, model.Limits{})
		ts.seek(erases, "2", seekResult{backlog: 4, replayed: 3})
		ts.seek(erases, "3", seekResult{backlog: 3, skipped: 1})
		ts.seek(erases, "4", seekResult{backlog: 2, skipped: 1})
		ts.restart()
		ts.wantLosses(&pb.LossesRequest{Limit: 9, Owner: "bob"},
			"erases seek 2, replay from 2", "erases max-messages 4, redelivered 3, replay from 1",
			"all max-messages 4, redelivered 3", "all seek 2")
		if s := ts.stats(erases); s.Dropped != 6 || s.Unreported != 3 {
			t.Errorf("got %v, want 6 drops, of which 3 were not replayed", s)
		}
	})
}

func TestG17ReplayHintKeepsTheBacklog(t *testing.T) {
	withShard(t, atNewestLevel, func(t *testing.T, ts *testShard) {
		ts.retain("n.a", model.Limits{})
		sub := ts.subscribeNamed("bob", "full", "n.a", model.Limits{MaxMessages: 2, Overflow: model.OverflowDropNewest})
		c := ts.connect("r1", 1)
		c.publish("n.a", "1", "2", "3")
		ts.sleep(time.Minute)
		since := ts.raft.Timeline().Wall(ts.raft.Now()) - 1000
		c.publish("n.a", "4")
		ts.wantLosses(&pb.LossesRequest{Limit: 9}, "full max-messages 2, replay from 1", "all max-messages 2")
		found := new(pb.FindResponse)
		ts.request(findSeq(4), found)
		if len(found.Findings) != 1 || found.Findings[0].ReplayFrom != 1 {
			t.Errorf("found %v, want a replay from the start of the backlog", found)
		}

		// The seek leaves one sum for both drops, which a filter cannot split.
		ts.setLimits(sub, model.Limits{})
		ts.seek(sub, "1", seekResult{backlog: 4, replayed: 2})
		for since, want := range map[int64]bool{0: false, since: true} {
			drops := new(pb.ListDropsResponse)
			ts.request(&pb.ListDropsRequest{Sub: sub, Filter: &pb.DropFilter{Since: since}}, drops)
			if drops.Total.Redelivered != 2 || drops.Total.UpperBound != want {
				t.Errorf("since %d: got %v, want 2 redelivered, as an upper bound: %t", since, drops.Total, want)
			}
		}
	})
}
