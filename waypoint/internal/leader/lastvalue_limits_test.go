package leader

import (
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

var droppingOverflows = []model.Overflow{model.OverflowDropOldest, model.OverflowDropNewest, model.OverflowSuspend}

// withHeldReads runs a test in which no keys load until it calls finishLoading.
func withHeldReads(t *testing.T, test func(t *testing.T, ts *testShard, finishLoading func())) {
	var mayRead chan struct{}
	hook := func(step string) {
		if step == "read" {
			<-mayRead
		}
	}
	withShard(t, func(c *Config) { c.TestHook = hook }, func(t *testing.T, ts *testShard) {
		mayRead = make(chan struct{})
		test(t, ts, func() {
			close(mayRead)
			ts.wait()
		})
	})
}

func TestG06LastValueLosesNoKeyWhileItLoads(t *testing.T) {
	for _, overflow := range droppingOverflows {
		withHeldReads(t, func(t *testing.T, ts *testShard, finishLoading func()) {
			sub, tooSmall := ts.subscribe("news", model.Limits{}), ts.subscribe("news", model.Limits{})
			p := ts.connect("r1", 1)
			p.publishKeys(1, 2, 2, 3)
			ts.sleep(2 * time.Second)
			ts.setLimits(sub, model.Limits{LastValue: model.On, MaxMessages: 3, Overflow: overflow})
			ts.setLimits(tooSmall, model.Limits{LastValue: model.On, MaxMessages: 2, Overflow: overflow})
			p.publishKeys(2)
			finishLoading()
			ts.wantPending(sub, []uint64{1, 4, 5})
			if got := ts.backlog(tooSmall); got != 2 {
				t.Errorf("%s: got a backlog of %d after loading, want 2", overflow, got)
			}
		})
	}
}

func TestG08LastValueDelaysNoPublishAfterAFailover(t *testing.T) {
	withHeldReads(t, func(t *testing.T, ts *testShard, finishLoading func()) {
		sub := ts.subscribe("news", model.Limits{LastValue: model.On, MaxMessages: 2})
		p := ts.connect("r1", 1)
		p.publishKeys(1, 2)
		ts.restart()
		ts.reconnect(p).publishKeys(2)
		if ts.machine.LastSeq() != 3 {
			t.Error("the publish waits for the keys")
		}
		finishLoading()
		ts.wantPending(sub, []uint64{1, 3})
	})
}

func TestG15LastValueLeavesMemoryForDispatch(t *testing.T) {
	// A hundredth of the budget with memory 1 GiB must hold a hundredth of 150,000 keys.
	budget := NewDispatchBudget(118 << 20 / 100)
	withShard(t, func(c *Config) { c.DispatchBudget = budget }, func(t *testing.T, ts *testShard) {
		sub := ts.subscribe("news", lastValue)
		p := ts.connect("r1", 1)
		p.publishKeys(span(1, 4000)...)
		p.publishKeys(span(1, 1500)...)
		ts.sleep(time.Second)
		if got := ts.backlog(sub); got != 4000 || budget.EnforcesShares() {
			t.Errorf("got a backlog of %d and the usage %+v, want 4000 and memory to spare", got, budget.Usage())
		}
	})
}

func TestLastValueReplaysAHistoryAboveMaxMessages(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		ts.retain("#", model.Limits{})
		ts.connect("r1", 1).publishKeys(1, 2, 2, 2, 2, 2)
		sub := ts.subscribe("news", model.Limits{LastValue: model.On, MaxMessages: 3})
		ts.request(ts.seekRequest(sub, "earliest"), nil)
		ts.wait()
		ts.wantPending(sub, []uint64{1, 6})

		ts.setLimits(sub, model.Limits{LastValue: model.On, MaxMessages: 3, Overflow: model.OverflowReject})
		ts.seekFails(sub, "earliest", "max-messages")
	})
}

func TestLastValueTakesUpdatesFromARuleWhenItIsFull(t *testing.T) {
	for _, overflow := range droppingOverflows {
		withShard(t, nil, func(t *testing.T, ts *testShard) {
			sub := ts.subscribe("news", model.Limits{LastValue: model.On, MaxMessages: 2, Overflow: overflow})
			p := ts.connect("r1", 1)
			p.publishKeys(1)
			var items []rpc.PublishItem
			for _, key := range []uint64{1, 1, 2, 2, 1, 3} {
				items = append(items, rpc.PublishItem{User: model.BridgeUser, Client: 1, Address: "news", Payload: []byte(keyed(key, 1))})
			}
			p.publishItems(items...)
			ts.wantPending(sub, []uint64{5, 6})
		})
	}
}

func TestG15LastValueChargesOnlyPublishesWithAKey(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		for range 30 {
			ts.subscribe("news", lastValue)
		}
		p := ts.connect("r1", 1)
		for key := range uint64(2) {
			p.publish("news", slices.Repeat([]string{keyed(key, 1)}, 500)...)
			if isDeferred := strings.Contains(p.receive(), "(deferred"); isDeferred != (key != 0) {
				t.Errorf("key %d: deferred is %v", key, isDeferred)
			}
		}
	})
}

// stateUpdate describes a message for a last-value subscription.
type stateUpdate struct {
	key      uint64
	priority uint8
	color    string
}

// publishState publishes a message with a key, a priority and a color.
func (a *fakeClient) publishState(u stateUpdate) {
	m := amqp.Message{Header: &amqp.Header{Priority: u.priority}, Value: "x"}
	m.ApplicationProperties = amqp.Map{{Key: "last_value_key", Value: u.key}, {Key: "color", Value: u.color}}
	a.publish("news", string(m.Append(nil)))
}

var lastValueByPriority = model.Limits{LastValue: model.On, PriorityDelivery: model.On}

func TestLastValueDoubtsOnlyWhatADeadRouterMayHold(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		sub := ts.subscribeShared("news", lastValueByPriority)
		p, c := ts.connect("r1", 1), ts.connect("r2", 1)
		p.publishKeys(span(1, 2000)...)
		p.publishState(stateUpdate{key: 2001, priority: 9, color: "red"})
		c.attachAll(attachments{sub: sub, links: 1, credit: 1})
		wantSeqs(t, c, "2001")
		ts.restart()
		ts.reconnect(p).publishKeys(2000, 2001)
		if got := showSeqs(ts.pending(sub)); got != "1-1999 2001-2003" {
			t.Errorf("got the backlog %s, want only 2000 dropped", got)
		}
	})
}

func TestLastValueDropsReturnedMessagesInBoundedCommands(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		const keys = 9000
		sub := ts.subscribe("news", model.Limits{LastValue: model.On, MaxInFlight: keys})
		p, c := ts.connect("r1", 1), ts.connect("r2", 1)
		c.attach(attachment{sub: sub, gen: 1, credit: keys})
		p.publishKeys(slices.Repeat(span(1, keys), 2)...)
		c.send(&pb.Detach{Sub: sub, Gen: 1})
		ts.sleep(time.Second)
		ts.wantPending(sub, span(keys+1, 2*keys))
		for _, cmd := range ts.raft.all() {
			if len(cmd.Drop) > 0 && cmd.Drop[0].Totals().Messages == keys {
				t.Error("one command has dropped all messages")
			}
		}
	})
}

func TestLastValueHasThePriorityOfTheUpdate(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		sub := ts.subscribeShared("news", lastValueByPriority)
		p, c := ts.connect("r1", 1), ts.connect("r2", 1)
		for i, priority := range []uint8{1, 4, 8, 9} {
			p.publishState(stateUpdate{key: uint64(i + 1), priority: priority, color: "red"})
		}
		c.attachAll(attachments{sub: sub, links: 1, credit: 1})
		held := c.deliveries()
		p.publishState(stateUpdate{key: 4, priority: 0, color: "red"})
		p.publishState(stateUpdate{key: 3, priority: 2, color: "red"})
		p.publishState(stateUpdate{key: 1, priority: 7, color: "red"})
		c.outcome(onLink{sub: sub, gen: 1}, rpc.Released, 0, held...)
		c.send(&pb.Credit{Sub: sub, Gen: 1, Limit: 10})
		wantSeqs(t, c, "7 2 6 5")
	})
}

func TestLastValueReplacesWhatAConsumerHasNotSelected(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		sub := ts.subscribeShared("news", lastValue)
		p, red, blue := ts.connect("r1", 1), ts.connect("r2", 1), ts.connect("r3", 1)
		red.attachSelecting(sub, "red", 10)
		p.publishState(stateUpdate{key: 1, priority: 4, color: "blue"})
		p.publishState(stateUpdate{key: 2, priority: 4, color: "blue"})
		p.publishState(stateUpdate{key: 1, priority: 4, color: "red"})
		p.publishState(stateUpdate{key: 2, priority: 4, color: "blue"})
		wantSeqs(t, red, "3")
		ts.wantPending(sub, []uint64{3, 4})
		blue.attachSelecting(sub, "blue", 10)
		wantSeqs(t, blue, "4")
	})
}
