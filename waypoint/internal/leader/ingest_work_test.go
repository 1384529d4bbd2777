package leader

import (
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// subscribeViews creates n subscriptions with different selectors, and returns the last. format takes a number.
func (ts *testShard) subscribeViews(address, format string, n int) (sub uint64) {
	for i := range n {
		sub = ts.subscribeSelector(address, fmt.Sprintf(format, i), model.Limits{})
	}
	return sub
}

// publishItems numbers and sends items.
func (a *fakeClient) publishItems(items ...rpc.PublishItem) {
	for i := range items {
		a.n++
		items[i].StreamSeq = a.n
	}
	a.send(&rpc.PublishBatch{Items: items})
}

func TestG15CostlyPublisherWaitsItsTurn(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		unselected := ts.subscribeViews("bob", "color LIKE '%%"+strings.Repeat("a_", 1000)+"b%d%%'", 20)
		bob := ts.subscribe("bob", model.Limits{})
		alice := ts.subscribe("alice", model.Limits{})
		router := ts.connect("r1", 1)
		costly := rpc.PublishItem{User: "bob", Address: "bob", Payload: []byte(colored(strings.Repeat("a", 4000), 1))}
		plain := rpc.PublishItem{User: "alice", Address: "alice", Payload: []byte("x")}

		router.publishItems(append(slices.Repeat([]rpc.PublishItem{costly}, 50), plain)...)
		turn := ts.backlog(bob)
		if turn == 0 || turn > 20 || ts.backlog(alice) != 1 {
			t.Fatalf("alice waited for %d costly messages, and has %d of her own", turn, ts.backlog(alice))
		}
		if got := strings.Count(router.receive(), "(deferred"); got != 50-int(turn) {
			t.Errorf("%d messages are stored and %d deferred, want 50 in all", turn, got)
		}

		router.publishItems(costly)
		if ts.backlog(bob) != turn {
			t.Error("a message has overtaken the deferred ones")
		}
		resumed := costly
		resumed.Resumes = true
		router.publishItems(resumed, costly)
		if ts.backlog(bob) != turn+2 || ts.backlog(unselected) != 0 {
			t.Errorf("got backlogs of %d and %d, want %d and 0", ts.backlog(bob), ts.backlog(unselected), turn+2)
		}
	})
}

func TestG15WideTransactionIsRefusedUnlessAlreadyPrepared(t *testing.T) {
	withTransactions(t, model.Limits{}, model.Limits{}, func(t *testing.T, x *txnTest) {
		messages := slices.Repeat([]string{colored("red", 1), colored("blue", 1)}, 1000)
		blue := x.subscribeSelector("out", "color = 'blue'", model.Limits{})
		red := x.subscribeSelector("out", "color LIKE 'r%' OR color = 'blue'", model.Limits{})
		id := x.prepare(part(nil, messages...), 0)
		late := x.subscribeViews("out", "color <> '%d'", 100)

		x.a.commit(part(x.held, messages...), model.ReasonTransactionSize)
		x.wantBacklogs(backlogs{in: 3, out: 0})

		// The prepared part has become just as wide, but it was admitted.
		x.restart()
		x.finish(id, true)
		got := []uint64{x.backlog(2), x.backlog(blue), x.backlog(red), x.backlog(late)}
		if want := []uint64{2000, 1000, 2000, 0}; !slices.Equal(got, want) {
			t.Errorf("got backlogs %v, want %v", got, want)
		}
	})
}

func TestTransactionFitsBesideASelectorForEachRecipient(t *testing.T) {
	withTransactions(t, model.Limits{}, model.Limits{}, func(t *testing.T, x *txnTest) {
		last := x.subscribeViews("out", "color = 'u%d'", 2000)
		var messages []string
		for i := 1900; i < 2000; i++ {
			messages = append(messages, colored(fmt.Sprint("u", i), 1))
		}
		x.a.commit(part(x.held, messages...), 0)
		x.wantBacklogs(backlogs{in: 1, out: 100})
		if got := x.backlog(last); got != 1 {
			t.Errorf("the last recipient has %d messages, want 1", got)
		}
	})
}

func TestTightestOfManyQuotasRefuses(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		for _, limit := range []uint64{9, 8, 3, 7, 6, 5} {
			ts.subscribe("news", model.Limits{MaxMessages: limit, Overflow: model.OverflowReject})
		}
		router := ts.connect("r1", 1)
		router.publishN("news", bodySet{count: 20, size: 1})
		if got := ts.backlog(1); got != 3 {
			t.Errorf("%d messages are stored, want 3", got)
		}
	})
}

func TestG15DeduplicationEvictsTheMajorityUser(t *testing.T) {
	const bound = 64 << 10
	withShard(t, func(c *Config) { c.DedupBytes = bound }, func(t *testing.T, ts *testShard) {
		sub := ts.subscribe("news", model.Limits{})
		router := ts.connect("r1", 1)
		publish := func(user string, producer byte) {
			key := &model.DedupKey{Producer: model.Digest{producer}, ID: model.Digest{1}, Window: model.DefaultDedupWindow}
			router.publishItems(rpc.PublishItem{User: user, Address: "news", Payload: []byte("x"), Key: key})
		}
		publish("alice", 0)
		ts.raft.set(func(f *fakeRaft) { f.skew += 1000 }) // her key is the oldest
		for producer := range byte(250) {
			publish("bob", producer+1)
		}
		publish("alice", 0)
		if got := ts.backlog(sub); got != 251 {
			t.Errorf("%d messages are stored, want 251 without alice's duplicate", got)
		}

		ts.restart()
		usage := new(pb.AccountResponse)
		ts.request(&pb.GetAccountRequest{User: "bob"}, usage)
		if held := usage.Usage[0].Held; held < bound/2 || held > bound*9/10 {
			t.Errorf("bob holds %d bytes of %d", held, bound)
		}
	})
}
