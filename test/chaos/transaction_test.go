//go:build e2e

package chaos

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint/endpointtest"
	"github.com/posthouse/posthouse/test/harness/actor"
	"github.com/posthouse/posthouse/test/harness/cluster"
	"github.com/posthouse/posthouse/test/harness/testenv"
	"github.com/posthouse/posthouse/waypoint"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// tokenMovers moves tokens back and forth between two queues in transactions. A token is its ID and its number of
// moves.
type tokenMovers struct {
	queues    [2]string
	committed atomic.Int64

	mu         sync.Mutex
	moves      map[string]int // by token, the commits that were confirmed
	rolledBack int
	unknown    int
}

// run moves tokens out of one queue at one node until ctx is done, and reconnects after each error.
func (m *tokenMovers) run(ctx context.Context, n *cluster.Node, from int) {
	for ctx.Err() == nil {
		if m.moveUntilError(ctx, n, from) != nil {
			time.Sleep(100 * time.Millisecond)
		}
	}
}

func (m *tokenMovers) moveUntilError(ctx context.Context, n *cluster.Node, from int) error {
	c, err := endpointtest.DialTransacted(ctx, n.AMQP, nil)
	if err != nil {
		return err
	}
	defer c.Abort()
	in, err := c.Receiver(ctx, endpointtest.Queue(m.queues[from]), 2)
	if err != nil {
		return err
	}
	out, err := c.Sender(ctx, m.queues[1-from], "queue")
	for err == nil {
		err = m.move(ctx, c, in, out)
	}
	return err
}

func (m *tokenMovers) move(ctx context.Context, c *endpointtest.Client, in *endpointtest.Receiver, out *endpointtest.Sender) error {
	message, err := in.Receive(ctx)
	if err != nil {
		return err
	}
	txn, err := c.Declare(ctx)
	if err != nil {
		return err
	}
	id, hops := parseToken(message.Message)
	txn.Accept(message)
	if err := txn.Send(ctx, out, newToken(id, hops+1)); err != nil {
		return err
	}
	err = txn.Commit(ctx)
	m.mu.Lock()
	defer m.mu.Unlock()
	switch {
	case err == nil:
		m.moves[fmt.Sprint(id, " ", hops+1)]++
		m.committed.Add(1)
	case endpointtest.RolledBack(err):
		m.rolledBack++
	default:
		m.unknown++
	}
	return err
}

func newToken(id, hops int) *amqp.Message { return &amqp.Message{Value: fmt.Sprint(id, " ", hops)} }

func parseToken(m *amqp.Message) (id, hops int) {
	if _, err := fmt.Sscan(fmt.Sprint(m.Value), &id, &hops); err != nil {
		panic(fmt.Sprintf("invalid token %v: %v", m.Value, err))
	}
	return id, hops
}

// Clients at all nodes move tokens between two queues in different shards, while nodes are killed, paused and
// partitioned. In the end each token exists once, and has made every move that was confirmed, once.
func TestTransactionsMoveMessagesUnderFaults(t *testing.T) {
	testenv.SoakOnly(t)
	const tokens = 40
	s, rng := begin(t), testenv.Rand(1)
	c, m := s.Cluster, &tokenMovers{queues: queuesInTwoShards(s), moves: map[string]int{}}
	shard := func(i int) uint32 { return uint32(i + 1) }
	withClient := func(use func(context.Context, *endpointtest.Client)) {
		ctx, cancel := context.WithTimeout(t.Context(), actor.Timeout)
		defer cancel()
		client, err := endpointtest.DialTransacted(ctx, c.Nodes[0].AMQP, nil)
		noError(t, err)
		defer client.Abort()
		use(ctx, client)
	}
	withClient(func(ctx context.Context, client *endpointtest.Client) {
		out, err := client.Sender(ctx, m.queues[0], "queue")
		noError(t, err)
		txn, err := client.Declare(ctx)
		noError(t, err)
		for id := range tokens {
			noError(t, txn.Send(ctx, out, newToken(id, 0)))
		}
		noError(t, txn.Commit(ctx))
	})

	ctx, stop := context.WithCancel(t.Context())
	var movers sync.WaitGroup
	defer movers.Wait()
	defer stop()
	for _, n := range c.Nodes {
		for from := range m.queues {
			movers.Go(func() { m.run(ctx, n, from) })
		}
	}
	more := func() {
		t.Helper()
		goal := m.committed.Load() + int64(100+rng.IntN(100))
		s.Eventually(func() bool { return m.committed.Load() >= goal }, func() string { return "more transactions commit" })
	}
	for round := range 12 {
		more()
		victim := c.Leader(shard(round/4%2), actor.Timeout)
		switch round % 4 {
		case 0:
			s.Step("kill %s", victim.Name)
			victim.Kill()
			more()
			victim.Restart()
		case 1:
			s.Step("partition %s", victim.Name)
			c.Partition(index(c, victim))
			more()
			c.Rejoin(index(c, victim))
		case 2:
			s.Step("pause %s", victim.Name)
			victim.Pause()
			more()
			victim.Continue()
		case 3:
			s.Step("kill all nodes")
			c.KillAll()
			for _, n := range c.Nodes {
				n.Restart()
			}
		}
		c.WaitReady(actor.Timeout)
	}
	more()
	stop()
	movers.Wait()

	// A commit may have outlived its client. None can be prepared once the consumers are gone, and the backlogs are
	// final when no shard has an unfinished one.
	var backlogs [2]admin.Subscription
	unused := func() bool {
		for i, queue := range m.queues {
			b := new(admin.Subscription)
			if c.Nodes[0].Get("/v1/subscriptions/"+queue, b) != nil || b.Error != "" || b.Consumers+b.InFlight > 0 {
				return false
			}
			backlogs[i] = *b
		}
		return true
	}
	finished := func() bool {
		return !slices.ContainsFunc(c.Nodes, func(n *cluster.Node) bool {
			inDoubt, _ := n.Metric("posthouse_leader_transactions_in_doubt")
			finishing, ok := n.Metric("posthouse_leader_transactions_finishing")
			return !ok || inDoubt+finishing > 0
		})
	}
	s.Eventually(func() bool { return unused() && finished() && unused() }, func() string { return "all transactions finish" })

	final := map[int]int{} // hops by ID
	withClient(func(ctx context.Context, client *endpointtest.Client) {
		for i, queue := range m.queues {
			if backlogs[i].Shard != shard(i) {
				t.Errorf("%s is in shard %d, want %d", queue, backlogs[i].Shard, shard(i))
			}
			in, err := client.Receiver(ctx, endpointtest.Queue(queue), tokens)
			noError(t, err)
			for range backlogs[i].Messages {
				message, err := in.Receive(ctx)
				noError(t, err)
				id, hops := parseToken(message.Message)
				if _, duplicated := final[id]; duplicated || hops%2 != i {
					t.Errorf("token %d is in queue %d after %d moves; duplicated: %t", id, i, hops, duplicated)
				}
				final[id] = hops
				message.Settle(amqp.Accepted{})
			}
		}
	})
	if len(final) != tokens {
		t.Errorf("%d of %d tokens remain: %v", len(final), tokens, final)
	}
	for move, n := range m.moves {
		if id, hops := parseToken(&amqp.Message{Value: move}); n != 1 || hops > final[id] {
			t.Errorf("move %d of token %d was confirmed %d times, and the token has made %d moves", hops, id, n, final[id])
		}
	}
	total := 0
	for _, hops := range final {
		total += hops
	}
	if total > len(m.moves)+m.unknown {
		t.Errorf("the tokens have made %d moves, but %d were confirmed and %d unknown", total, len(m.moves), m.unknown)
	}
	s.Step("%d commits, %d rolled back, %d unknown", len(m.moves), m.rolledBack, m.unknown)
	s.End()
}

// Transactions of the maximum size and length commit at every node, so also through the network between nodes.
func TestLargestTransactionsCommitAtEveryNode(t *testing.T) {
	testenv.SoakOnly(t)
	s := begin(t)
	queues := queuesInTwoShards(s)
	var want [2]uint64
	for _, n := range s.Cluster.Nodes {
		for _, x := range []struct{ messages, bytes, queues int }{{8, 1000 << 10, 1}, {8, 1000 << 10, 2}, {10_000, 100, 2}} {
			ctx, cancel := context.WithTimeout(t.Context(), actor.Timeout)
			defer cancel()
			client, err := endpointtest.DialTransacted(ctx, n.AMQP, nil)
			noError(t, err)
			defer client.Abort()
			txn, err := client.Declare(ctx)
			noError(t, err)
			for i, queue := range queues[:x.queues] {
				out, err := client.Sender(ctx, queue, "queue")
				noError(t, err)
				for range x.messages / x.queues {
					noError(t, txn.Send(ctx, out, &amqp.Message{Value: make([]byte, x.bytes)}))
					want[i]++
				}
			}
			noError(t, txn.Commit(ctx))
			for i, queue := range queues[:x.queues] {
				var got admin.Subscription
				if noError(t, n.Get("/v1/subscriptions/"+queue, &got)); got.Messages != want[i] {
					t.Fatalf("%+v at node %s: %s has %d messages, want %d", x, n.Name, queue, got.Messages, want[i])
				}
			}
		}
	}
	for _, queue := range queues {
		_, err := s.Cluster.Nodes[0].Command("queue", "rm", queue, "--yes")
		noError(t, err)
	}
	s.End()
}

// queuesInTwoShards returns an address in shard 1 and one in shard 2.
func queuesInTwoShards(s *actor.Scenario) (queues [2]string) {
	for i := range queues {
		word := "tokens"
		for waypoint.Slot(word)%3 != i {
			word += "x"
		}
		queues[i] = s.Name(word)
	}
	return queues
}

func noError(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}
