package leader

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

func findColor(color string) *pb.FindRequest {
	return &pb.FindRequest{Address: "n.a", Selector: "color = '" + color + "'"}
}

func findSeq(seq uint64) *pb.FindRequest { return &pb.FindRequest{Address: "n.a", Seq: seq} }

// wantFindings compares the findings of all pages, and returns the number of pages. A conditional finding ends with "?".
func (ts *testShard) wantFindings(req *pb.FindRequest, want ...string) (pages int) {
	ts.t.Helper()
	var got []string
	for ; pages == 0 || req.Seq != 0; pages++ {
		page := new(pb.FindResponse)
		ts.request(req, page)
		for _, f := range page.Findings {
			m := f.Message
			text := strings.TrimSpace(fmt.Sprintln(m.Seq, f.Name, m.State, m.Cause, f.DropState, string(m.Payload)))
			if f.Conditional {
				text += "?"
			}
			got = append(got, text)
		}
		req.Seq, req.AfterSub = page.Next, page.NextAfterSub
	}
	if !slices.Equal(got, want) {
		ts.t.Fatalf("findings:\n got %q\nwant %q", got, want)
	}
	return pages
}

func keepingOverflow(maxMessages uint64) model.Limits {
	return model.Limits{MaxMessages: maxMessages, KeepDroppedMS: 3600_000, KeepDroppedBytes: 1 << 20}
}

func TestG17FindReportsEachSubscription(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		consumed := ts.subscribe("n.a", model.Limits{})
		small := ts.subscribe("n.a", keepingOverflow(1))
		ts.subscribe("n.*", model.Limits{})
		blue := ts.subscribeSelector("n.a", "color = 'blue'", model.Limits{})
		c := ts.connect("r1", 1)
		c.publish("n.a", colored("red", 1), colored("blue", 1))
		c.publish("n.b", colored("red", 1))
		ts.subscribeOwned("n.a", "late")
		c.attach(attachment{sub: consumed, gen: 1, credit: 2})
		c.accept(onLink{sub: consumed, gen: 1}, wantSeqs(t, c, "1 2")[0])
		ts.wantFindings(findColor("blue"), "2 s1 in-flight", "2 s2 waiting", "2 s3 waiting", "2 s4 waiting", "2 s5 not-for-it")

		// Once its feed is trimmed, only the selector tells that s4 did not get the red message.
		c.attach(attachment{sub: blue, gen: 1, credit: 1})
		c.accept(onLink{sub: blue, gen: 1}, wantSeqs(t, c, "2")...)
		ts.sleep(10 * time.Second)
		red := []string{"1 s1 acknowledged", "1 s2 dropped max-messages recoverable", "1 s3 waiting", "1 s4 not-for-it", "1 s5 not-for-it"}
		ts.wantFindings(findColor("red"), red...)
		ts.wantFindings(findSeq(1), red...)
		ts.wantFindings(&pb.FindRequest{Address: "n.a", Seq: 1, Owner: new("late")}, "1 s5 not-for-it")
		ts.wantFindings(findColor("green"))
		ts.wantFindings(findSeq(3)) // of another address
		ts.wantFindings(findSeq(4)) // not yet published

		ts.setLimits(small, keepingOverflow(2))
		ts.request(&pb.RedeliverRequest{Sub: small, Through: 2}, new(pb.RedeliverResponse))
		ts.sleep(10 * time.Second)
		ts.wantFindings(findColor("red"),
			"1 s1 acknowledged?", "1 s2 dropped max-messages redelivered?", "1 s3 waiting", "1 s4 not-for-it", "1 s5 not-for-it",
			"4 s2 waiting")

		// An export gives the copy the original's time, from which the delay in its payload counts.
		exported := new(pb.PeekResponse)
		ts.request(&pb.PeekRequest{Sub: small, Count: 2, Whole: true}, exported)
		if m := exported.Messages; len(m) != 2 || m[1].CopyOf != 1 || m[1].Time > m[0].Time {
			t.Errorf("exported %v, want message 2 and an older copy of message 1", m)
		}
	})
}

func TestG17FindClaimsNoMoreThanTheShardKnows(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		sub := ts.subscribe("n.a", keepingOverflow(1))
		ts.subscribe("other", model.Limits{})
		c := ts.connect("r1", 1)
		c.publish("n.a", "1")
		c.publish("other", "2")
		c.publish("n.a", withTTL(time.Second), colored("red", 1))
		c.attach(attachment{sub: sub, gen: 1, credit: 1})
		c.accept(onLink{sub: sub, gen: 1}, wantSeqs(t, c, "4")...)
		ts.sleep(10 * time.Second)
		ts.wantFindings(findSeq(1), "1 s1 dropped max-messages recoverable")
		ts.wantFindings(findSeq(2), "2 s1 not-for-it")
		ts.wantFindings(findSeq(3), "3 s1 dropped max-messages erased") // it is still stored, but has expired
		ts.wantFindings(findSeq(4), "4 s1 acknowledged?")
		ts.wantFindings(findColor("red"))

		ts.depose()
		ts.apply(shard.Command{EditDrops: []shard.EditDrops{{Sub: sub, Shrink: 10}}})
		ts.elect()
		ts.wantFindings(findSeq(3), "3 s1 unknown")

		ts.depose()
		ts.apply(shard.Command{Recover: &shard.Recover{Id: 1000, Cause: uint32(model.CauseRestored)}})
		ts.elect()
		ts.wantFindings(findSeq(5), "5 s1 unknown")
	})
}

func TestFindDoubtsTheAcknowledgementOfAMessageRequeuedForAnother(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		target := ts.subscribe("n.a", model.Limits{})
		ts.subscribe("n.a", model.Limits{})
		ts.connect("r1", 1).publishTargeted("n.a", target)
		ts.wantFindings(findSeq(1), "1 s1 waiting", "1 s2 acknowledged?")
	})
}

func TestFindSearchesALargeHistoryInPages(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		ts.retain("n.#", model.Limits{})
		c := ts.connect("r1", 1)
		for range 30 {
			c.publishN("n.a", bodySet{count: 10, size: 60 << 10})
		}
		c.publish("n.a", colored("red", 1))
		ts.subscribe("n.a", model.Limits{})
		if pages := ts.wantFindings(findColor("red"), "301 s2 not-for-it"); pages != 2 {
			t.Fatalf("got %d pages, want 2", pages)
		}
	})
}

func TestFindListsManySubscriptionsInPages(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		var first, second []string
		for range rpc.MaxPeekMessages + 1 {
			sub := ts.subscribe("n.a", model.Limits{})
			first = append(first, fmt.Sprintf("1 s%d waiting", sub))
			second = append(second, fmt.Sprintf("2 s%d waiting", sub))
		}
		ts.connect("r1", 1).publish("n.a", colored("red", 1), colored("red", 1))
		ts.wantFindings(findSeq(1), first...)
		if pages := ts.wantFindings(findColor("red"), slices.Concat(first, second)...); pages != 4 {
			t.Fatalf("got %d pages, want 4", pages)
		}
	})
}

// A search reads each feed in batches, and must merge them without skipping or repeating a message.
func TestG07FindMergesManySelectorsInBatches(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		const selectors = 100
		const rounds = 50 // more messages than in one batch
		ts.subscribeOwned("n.a", "alice")
		for i := range selectors {
			ts.subscribeSelector("n.a", fmt.Sprintf("color IN ('blue', 'shade %d')", i), model.Limits{})
		}
		c := ts.connect("r1", 1)
		for range rounds {
			c.publish("n.a", colored("blue", 1), colored("shade 7", 1))
		}
		c.publish("n.a", colored("red", 1))

		req := findColor("red")
		req.Owner = new("alice")
		page := new(pb.FindResponse)
		ts.request(req, page)
		if len(page.Findings) != 1 || page.Searched != 2*rounds+1 {
			t.Errorf("found %v among %d messages, want one among %d", page.Findings, page.Searched, 2*rounds+1)
		}
	})
}
