package sim

import (
	"bytes"
	"context"
	"errors"
	"log/slog"
	"maps"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/posthouse/posthouse/raft"
	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/storage"
	"github.com/posthouse/posthouse/storage/storagetest"
	"github.com/posthouse/posthouse/test/harness/testenv"
	"github.com/posthouse/posthouse/waypoint"
	"github.com/posthouse/posthouse/waypoint/admin"
	"github.com/posthouse/posthouse/waypoint/backup"
)

// backUp returns a backup from a node. It may run concurrently with the test's goroutine.
func (c *Cluster) backUp(name string) []byte {
	var data bytes.Buffer
	b, err := c.Node(name).Admin().Backup(c.T.Context(), "test")
	if err == nil {
		err = b.Send(c.T.Context(), &data)
	}
	if err != nil {
		c.T.Errorf("backup at %s: %v", name, err)
	}
	return data.Bytes()
}

// restoreBackup replaces the whole cluster with one that is restored on node a.
func (c *Cluster) restoreBackup(data []byte) {
	c.T.Helper()
	c.PowerLoss(0, 1, c.Names()...)
	for _, name := range c.Names() {
		c.Wipe(name)
	}
	ctx, sc := c.T.Context(), storagetest.Config(c.T, c.Node("a").FS, "data")
	sc.Node, sc.Restore, sc.Logger = "a", true, slog.New(slog.DiscardHandler)
	store, err := storage.Open(ctx, sc)
	if err != nil {
		c.T.Fatal(err)
	}
	r, err := backup.NewReader(bytes.NewReader(data))
	if err == nil {
		err = r.Import(ctx, store, func(int) {})
	}
	if err == nil {
		_, err = waypoint.Recover(ctx, waypoint.RecoveryConfig{RecoveryConfig: raft.RecoveryConfig{
			Store: store, Peers: c.peers(), Restored: true, Source: r.Header.Formation, FeatureLevel: r.Header.FeatureLevel, Fatal: sc.Fatal,
		}})
	}
	// A restore is durable before it is marked as complete.
	err = errors.Join(err, store.FinishRestore())
	c.Node("a").FS = c.Node("a").FS.Crash(0, 1)
	if err := errors.Join(err, store.Close()); err != nil {
		c.T.Fatal(err)
	}
	for _, name := range c.Names() {
		c.Up(name)
	}
	for _, name := range c.Names() {
		c.Await(name+" is ready", func() bool { return len(c.Node(name).Waypoint().Status().NotReady) == 0 })
	}
}

// backUpGroups is backUp for a cluster that runs Options.Groups instead of a waypoint.
func (c *Cluster) backUpGroups(name string) []byte {
	c.T.Helper()
	ctx, cancel := context.WithTimeout(c.T.Context(), 20*time.Second)
	defer cancel()
	node := c.Node(name).Raft()
	exports, err := node.Cut(ctx)
	c.must(err)
	var data bytes.Buffer
	w, err := backup.NewWriter(&data, backup.Header{
		Shards: uint32(len(c.opts.Groups) - 1), Formation: node.Formation(), FeatureLevel: node.CommittedRoster().FeatureLevel,
	})
	c.must(err)
	for _, id := range c.opts.Groups {
		c.must(w.Group(id, exports[id].Header()))
		for n, last := uint64(0), false; !last; n++ {
			var chunk []byte
			chunk, last, err = exports[id].Chunk(n)
			c.must(err)
			c.must(w.Chunk(chunk))
		}
		c.must(exports[id].Close())
	}
	c.must(w.Finish())
	return data.Bytes()
}

// restoreGroups restores the result of backUpGroups on node a of a new cluster, cuts that node's power, and starts all nodes.
func (c *Cluster) restoreGroups(data []byte) {
	c.T.Helper()
	r, err := backup.NewReader(bytes.NewReader(data))
	c.must(err)
	cfg := c.recoveryConfig("a", func(sc *storage.Config) { sc.Restore = true })
	cfg.Restored = true
	cfg.Source = r.Header.Formation
	cfg.FeatureLevel = r.Header.FeatureLevel
	c.must(r.Import(c.T.Context(), cfg.Store, func(int) {}))
	c.must(raft.Recover(c.T.Context(), cfg))
	c.must(cfg.Store.FinishRestore())
	c.Node("a").FS = c.Node("a").FS.Crash(0, 1)
	c.must(cfg.Store.Close())
	for _, name := range c.Names() {
		c.Up(name)
	}
}

// backUpUnderFaults takes backups at the leader of shard 2, each after ready returns. That node's requests reach the
// leader of shard 1 late, and every other time that leader is deposed at a random step.
func (c *Cluster) backUpUnderFaults(seed uint64, count int, ready func()) (backups [][]byte) {
	rng := random(seed)
	depose := func(name string) {
		c.Net.Partition(name, c.Names()...)
		time.Sleep(2 * time.Second)
		c.heal()
	}
	for i := range count {
		var source, exporter string
		c.Await("shards 1 and 2 have different leaders", func() bool {
			time.Sleep(time.Second)
			groups := c.Node("a").Waypoint().Groups()
			source, exporter = groups[1].Status.LeaderNode, groups[2].Status.LeaderNode
			if source == exporter && source != "" {
				depose(source)
			}
			return source != exporter && source != "" && exporter != ""
		})
		c.Net.Delay(exporter, source, 20*time.Millisecond)
		ready()
		var wg sync.WaitGroup
		wg.Go(func() { backups = append(backups, c.backUp(exporter)) })
		if i%2 == 1 {
			sleepRandom(rng, 70*time.Millisecond)
			depose(source)
		}
		wg.Wait()
		c.heal()
	}
	return backups
}

func TestG01BackupKeepsTransactionsWhole(t *testing.T) {
	seeds(t, testenv.Size(1, 10), func(t *testing.T, seed uint64) {
		c := startTokenCluster(t, 24)
		c.startMovers(random(seed))
		var before []map[int64]store.ResultKind
		backups := c.backUpUnderFaults(seed, testenv.Size(2, 6), func() {
			c.more(5)
			c.mu.Lock()
			before = append(before, maps.Clone(c.results))
			c.mu.Unlock()
			await(t, "a commit", c.started)
		})
		c.Stop()
		for i, data := range backups {
			c.restoreBackup(data)
			c.results = before[i]
			c.check()
		}
	})
}

// A consumer rejects each message of a queue, which moves it to a dead-letter queue in another shard.
func TestG01BackupKeepsDeadLetters(t *testing.T) {
	seeds(t, testenv.Size(1, 10), func(t *testing.T, seed uint64) {
		const rejectedPerBackup = 100
		count := testenv.Size(2, 4)
		messages := 2 * count * rejectedPerBackup // so that both queues have some in every backup
		source, dead := shardAddresses[0], shardAddresses[1]
		c := &tokenCluster{Cluster: Start(t, Options{Waypoint: true, TuneWaypoint: func(_ string, wc *waypoint.Config) {
			wc.Policy.Rules = []model.Rule{{Pattern: source, Type: model.Queue, DeadLetterAddress: dead}, {Pattern: dead, Type: model.Queue}}
		}})}
		w := c.Node("a").Waypoint()
		for _, address := range []string{source, dead} {
			c.Await("a admits "+address, func() bool { return admitsDurably(w.Store(), address) })
		}
		var tx store.Transaction
		for id := range messages {
			body := (&amqp.Message{Data: [][]byte{token{id: id}.encode(0)}}).Append(nil)
			tx.Publishes = append(tx.Publishes, store.Publish{Address: source, Payload: body})
		}
		if r := c.commit("a", tx); r.Kind != store.Committed {
			t.Fatalf("cannot publish: %v, %v", r.Kind, r.Err)
		}
		l := attachQueue(w, source, 1)
		var rejecting sync.WaitGroup
		backups := c.backUpUnderFaults(seed, count, func() {
			rejecting.Wait()
			rejecting.Go(func() {
				for range rejectedPerBackup {
					for _, d := range l.receive(1, time.Minute) {
						l.sub.Outcome(d.Handle, amqp.Rejected{})
					}
					time.Sleep(2 * time.Millisecond)
				}
			})
		})
		rejecting.Wait()
		for _, data := range backups {
			c.restoreBackup(data)
			time.Sleep(15 * time.Second) // the new leader finishes the moves that were in progress
			var counts []uint64
			for _, address := range []string{source, dead} {
				s, err := c.Node("a").Admin().Subscription(t.Context(), admin.SubscriptionRef{Name: address})
				if err != nil {
					t.Fatal(err)
				}
				counts = append(counts, s.Messages)
			}
			if counts[0]+counts[1] != uint64(messages) || slices.Contains(counts, 0) {
				t.Errorf("the restored queue and its dead-letter queue have %v messages, want %d in all and some in each", counts, messages)
			}
		}
	})
}
