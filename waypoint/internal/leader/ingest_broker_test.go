package leader

import (
	"slices"
	"strings"
	"testing"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// fromBroker publishes messages of the given sizes as a broker rule that starts or resumes, and returns the leader's answer.
func (a *fakeClient) fromBroker(address string, sizes ...int) string {
	var items []rpc.PublishItem
	for i, size := range sizes {
		item := rpc.PublishItem{User: model.BridgeUser, Client: 1, Resumes: i == 0, Address: address, Payload: make([]byte, size)}
		items = append(items, item)
	}
	a.publishItems(items...)
	return a.receive()
}

func TestBrokerRuleWaitsWhileEveryBacklogIsFull(t *testing.T) {
	for _, overflow := range []model.Overflow{model.OverflowDropOldest, model.OverflowDropNewest, model.OverflowSuspend} {
		withShard(t, nil, func(t *testing.T, ts *testShard) {
			small := ts.subscribe("orders", model.Limits{MaxMessages: 3, Overflow: overflow})
			router := ts.connect("r1", 1)
			answer := router.fromBroker("orders", slices.Repeat([]int{10}, 5)...)
			if strings.Count(answer, "(deferred") != 2 || ts.backlog(small) != 3 || ts.dropCauses(small) != "" {
				t.Fatalf("%s, alone: got %s, a backlog of %d and drops %q", overflow, answer, ts.backlog(small), ts.dropCauses(small))
			}

			// The full backlog does not hold up one that has room, until that is full too.
			large := ts.subscribe("orders", model.Limits{MaxMessages: 4})
			answer = router.fromBroker("orders", slices.Repeat([]int{10}, 5)...)
			if strings.Count(answer, "(deferred") != 1 || ts.backlog(large) != 4 || ts.dropCauses(large) != "" {
				t.Fatalf("%s, with another: got %s, a backlog of %d and drops %q", overflow, answer, ts.backlog(large), ts.dropCauses(large))
			}

			// Other publishers never wait.
			router.publish("orders", "x")
			if got := ts.dropCauses(large); got != "max-messages:1" {
				t.Errorf("%s, after a client's publish: got drops %q", overflow, got)
			}
		})
	}
}

func TestG03SmallMessageDoesNotPassOneThatWaitsForRoom(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		sub := ts.subscribe("orders", model.Limits{MaxBytes: 1000})
		router := ts.connect("r1", 1)
		if answer := router.fromBroker("orders", 600, 600, 10); strings.Count(answer, "(deferred") != 2 || ts.backlog(sub) != 1 {
			t.Errorf("got %s and a backlog of %d, want only the first message stored", answer, ts.backlog(sub))
		}
	})
}

func TestBrokerRuleDoesNotWaitForAMessageThatNeverFits(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		sub := ts.subscribe("orders", model.Limits{MaxBytes: 1000})
		router := ts.connect("r1", 1)
		if answer := router.fromBroker("orders", 10, 2000, 10); !strings.Contains(answer, "(size") || ts.backlog(sub) != 2 {
			t.Errorf("got %s and a backlog of %d, want only the large message refused", answer, ts.backlog(sub))
		}
	})
}

func TestBrokerRuleDoesNotFillARemovedSubscription(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		sub := ts.subscribe("orders", model.Limits{})
		ts.markRemoved(sub)
		if answer := ts.connect("r1", 1).fromBroker("orders", 10); !strings.Contains(answer, "(unwanted s1") || ts.backlog(sub) != 0 {
			t.Errorf("got %s and a backlog of %d, want the message to stay at the broker", answer, ts.backlog(sub))
		}
	})
}

// startReader creates the subscription of a non-durable link with a start position.
func (ts *testShard) startReader(address, selector string) uint64 {
	ts.subs++
	reader := &pb.StartCursor{Sub: ts.subs, Address: address, Selector: selector, Name: model.ReaderPrefix + "x",
		Limits: model.Limits{}.Encode()}
	ts.request(&pb.UpdateCursorsRequest{Start: []*pb.StartCursor{reader}}, nil)
	return ts.subs
}

func TestReaderDoesNotMakeABrokerRuleOverflowABacklog(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		sub := ts.subscribe("orders", model.Limits{MaxMessages: 1})
		ts.startReader("orders", "")
		if answer := ts.connect("r1", 1).fromBroker("orders", 10, 10); !strings.Contains(answer, "(deferred") || ts.dropCauses(sub) != "" {
			t.Errorf("got %s and drops %q, want the second message to wait", answer, ts.dropCauses(sub))
		}
	})
}

func TestReaderAloneTakesNothingFromABroker(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		ts.startReader("orders", "")
		ts.startReader("colors", "color = 'red'")
		router := ts.connect("r1", 1)
		if answer := router.fromBroker("orders", 10); !strings.Contains(answer, "(unwanted") {
			t.Errorf("without a selector: got %s, want the message to wait", answer)
		}
		router.publishItems(rpc.PublishItem{User: model.BridgeUser, Client: 2, Address: "colors", Payload: []byte(colored("blue", 1))})
		if answer := router.receive(); !strings.Contains(answer, "(unwanted") {
			t.Errorf("with a selector: got %s, want the message to wait", answer)
		}
	})
}

func TestG01BrokerMessageIsRefusedOnceTheLastSubscriptionHasGone(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		ts.unsubscribe(ts.subscribe("orders", model.Limits{}))
		if answer := ts.connect("r1", 1).fromBroker("orders", 10); !strings.Contains(answer, "(unwanted") {
			t.Errorf("got %s, want a refusal", answer)
		}
	})
}

// markRemoved removes a subscription so that it can be undeleted.
func (ts *testShard) markRemoved(sub uint64) {
	removal := &pb.CursorLimits{Sub: sub, Limits: model.Limits{}.Encode(), Version: 1, Removed: true}
	ts.request(&pb.UpdateCursorsRequest{Limits: []*pb.CursorLimits{removal}}, nil)
}

func TestG01BrokerRuleTakesUnwantedMessagesOnlyToDiscard(t *testing.T) {
	for name, tc := range map[string]struct {
		history, other    bool // beside a removed subscription; the other one's selector declines the message
		discard, receiver bool
		want              string
		copies            uint64
	}{
		"a history":                    {history: true, want: "(unwanted"},
		"a history and a receiver":     {history: true, receiver: true, want: "unmatched 1", copies: 1},
		"a history, discarding":        {history: true, discard: true, copies: 1},
		"another selector":             {other: true, want: "(unwanted s1"},
		"another selector, discarding": {other: true, discard: true, copies: 1},
		"nothing else, discarding":     {discard: true, want: "(unwanted s1"},
		"a receiver, discarding":       {discard: true, receiver: true, want: "unmatched 1", copies: 1},
	} {
		withShard(t, nil, func(t *testing.T, ts *testShard) {
			removed := ts.subscribe("colors", model.Limits{})
			ts.markRemoved(removed)
			if tc.history {
				ts.retain("colors", model.Limits{MaxMessages: 10})
			}
			if tc.other {
				ts.subs++
				red := &pb.StartCursor{Sub: ts.subs, Address: "colors", Selector: "color = 'red'", Name: "red", Limits: model.Limits{}.Encode()}
				ts.request(&pb.UpdateCursorsRequest{Start: []*pb.StartCursor{red}}, nil)
			}
			router := ts.connect("r1", 1)
			router.publishItems(rpc.PublishItem{User: model.BridgeUser, Address: "colors", Payload: []byte(colored("blue", 1)),
				DiscardUnmatched: tc.discard, HasReceiver: tc.receiver})
			answer := router.receive()
			taken := strings.HasSuffix(answer, "ack through 1")
			if taken != (tc.want == "") || !strings.Contains(answer, tc.want) || ts.backlog(removed) != tc.copies {
				t.Errorf("%s: got %s and %d copies, want %q and %d", name, answer, ts.backlog(removed), tc.want, tc.copies)
			}
		})
	}
}
