//go:build e2e

package lifecycle

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"os/signal"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/test/harness/actor"
	"github.com/posthouse/posthouse/test/harness/cluster"
	"github.com/posthouse/posthouse/test/harness/ledger"
	"github.com/posthouse/posthouse/test/harness/testenv"
	"github.com/posthouse/posthouse/waypoint/admin"
	"github.com/posthouse/posthouse/waypoint/backup"
)

// restoreTarget returns a cluster of empty, stopped nodes whose names and cluster ID no other cluster has.
func restoreTarget(t *testing.T, nodes int) *cluster.Cluster {
	c := cluster.Start(t, cluster.Options{Nodes: 1, Growable: true, NoWait: true, ShortTimeouts: true,
		Env: map[string]string{"POSTHOUSE_CLUSTER_ID": "restored", "POSTHOUSE_AMQP_PLAIN_WITHOUT_TLS": "true"}})
	c.Retire(c.Nodes[0])
	for i := range nodes {
		c.NewNode(fmt.Sprint("new-", i))
	}
	for _, n := range c.Nodes {
		c.Configure(n, c.Nodes...)
	}
	return c
}

// startRestored starts all nodes, and returns a scenario whose ledger expects the contents of the backup.
func startRestored(t *testing.T, c *cluster.Cluster, contents *ledger.Backup) (*actor.Scenario, map[string]*ledger.Subscriber) {
	for _, n := range c.Nodes {
		n.Start()
	}
	c.WaitReady(2 * actor.Timeout)
	s := actor.Begin(t, c)
	var records map[string]*ledger.Subscriber
	s.Ledger, records = contents.Restore()
	return s, records
}

// mustRun returns a function that returns a command's output, and fails the test on its error.
func mustRun(t testing.TB) func(string, error) string {
	return func(out string, err error) string {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
		return out
	}
}

// mustRefuse returns a function that checks that a command has failed with the given text.
func mustRefuse(t *testing.T, text string) func(string, error) {
	return func(_ string, err error) {
		t.Helper()
		if err == nil || !strings.Contains(err.Error(), text) {
			t.Errorf("got %v, want an error with %q", err, text)
		}
	}
}

// withInput runs a command with the given standard input.
func withInput(cmd *exec.Cmd, input []byte) (string, error) {
	cmd.Stdin = bytes.NewReader(input)
	out, err := cmd.CombinedOutput()
	if err != nil {
		err = fmt.Errorf("%w: %s", err, out)
	}
	return string(out), err
}

func awaitBackupMetric(s *actor.Scenario, n *cluster.Node, name string, minimum float64) {
	s.T.Helper()
	s.Eventually(func() bool {
		v, _ := n.Metric("posthouse_backup_" + name)
		return v >= minimum
	}, func() string { return fmt.Sprintf("posthouse_backup_%s is below %v", name, minimum) })
}

func TestG01RestoredBackupHasEveryAcceptedMessage(t *testing.T) {
	s := begin(t, cluster.Options{ShortTimeouts: true, Routers: []cluster.Router{{Name: "edge", To: []string{"a"}, Edge: true}}})
	a, run := s.Cluster.Nodes[0], mustRun(t)
	subscription := actor.Subscription{Name: "billing", Address: "orders", Second: true}
	billing := s.Subscribe("billing", a, subscription)
	publisher := s.Publish("orders", s.Cluster.Nodes[1], "orders", actor.Load{Every: pace()})
	billing.More(20)
	billing.Leave()
	// The subscriber may have acknowledged a message whose publisher has no outcome yet, so only later ones count.
	sent := publisher.Sent()
	s.Eventually(func() bool { return publisher.Accepted() >= sent+20 }, func() string { return "the backlog does not grow" })

	path := filepath.Join(t.TempDir(), "backup")
	contents := s.Ledger.BeginBackup()
	created := run(a.Command("backup", "create", path, "--output", "json"))
	contents.End()
	publisher.Stop()
	var summary backup.Summary
	if err := json.Unmarshal([]byte(created), &summary); err != nil || summary.Subscriptions != 1 || summary.Messages < 20 {
		t.Errorf("backup create printed %s (%v)", created, err)
	}
	awaitBackupMetric(s, a, "last_success_timestamp_seconds", float64(summary.Created.Unix()))
	if info, err := os.Stat(path); err != nil || info.Mode().Perm() != 0o600 {
		t.Fatalf("the backup file: %v, %v", info, err)
	}
	data, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	if verified := run(withInput(a.Cmd("backup", "verify", "-", "--output", "json"), data)); verified != created {
		t.Errorf("backup verify printed %s, want %s", verified, created)
	}
	mustRefuse(t, "pass --force")(a.Command("backup", "create", path))
	mustRefuse(t, "from a member of the cluster")(s.Cluster.Routers[0].Command("backup", "create", "-"))
	mustRefuse(t, "stop the node if it is running")(a.Offline("backup", "restore", path))

	target := restoreTarget(t, 1)
	n := target.Nodes[0]
	flipped := slices.Clone(data)
	flipped[len(data)-50] ^= 1
	mustRefuse(t, "is corrupt")(withInput(n.OfflineCmd("backup", "restore", "-"), flipped))
	mustRefuse(t, "is truncated")(withInput(n.OfflineCmd("backup", "restore", "-"), data[:len(data)-1]))
	mustRefuse(t, "set it to 3")(n.Offline("backup", "restore", path, "--cluster.shards", "2"))
	mustRefuse(t, "not enough disk space")(n.Offline("backup", "restore", path, "--disk.reserve", "900TiB"))
	if _, err := os.Stat(n.Dir); !errors.Is(err, os.ErrNotExist) {
		t.Errorf("a refused restore has created the data directory: %v", err)
	}
	run(withInput(n.OfflineCmd("backup", "restore", "-"), data))
	restored, records := startRestored(t, target, contents)
	subscription.Record = records["billing"]
	if missing, _ := restored.Ledger.Outstanding(subscription.Record); missing < 20 {
		t.Errorf("the backup has to hold only %d messages", missing)
	}
	billing = restored.Subscribe("billing", n, subscription)
	restored.Publish("later", n, "orders", actor.Load{Count: 10}).Wait()
	billing.CatchUp()
	restored.End()
}

// stalledBackup is a `backup create -` whose output the test has stopped reading.
type stalledBackup struct {
	cmd    *exec.Cmd
	out    io.Reader // the whole output
	stderr bytes.Buffer
}

// stallBackup returns once the backup has begun. The cluster must store more than the sockets can buffer.
func stallBackup(t *testing.T, n *cluster.Node) *stalledBackup {
	b := &stalledBackup{cmd: n.Cmd("backup", "create", "-")}
	b.cmd.Stderr = &b.stderr
	out, err := b.cmd.StdoutPipe()
	if err == nil {
		err = b.cmd.Start()
	}
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _, _ = b.cmd.Process.Kill(), b.cmd.Wait() })
	first := make([]byte, 1)
	if _, err := io.ReadFull(out, first); err != nil {
		t.Fatalf("backup create: %v: %s", b.cmd.Wait(), &b.stderr)
	}
	b.out = io.MultiReader(bytes.NewReader(first), out)
	return b
}

// trickle reads just fast enough to keep the backup alive, until stop is called.
func (b *stalledBackup) trickle() (stop func()) {
	var read bytes.Buffer
	var wg sync.WaitGroup
	stopped := make(chan struct{})
	wg.Go(func() {
		for ticks := time.Tick(time.Second); ; {
			select {
			case <-stopped:
				return
			case <-ticks:
				_, _ = io.CopyN(&read, b.out, 256<<10) // finish reports any failure
			}
		}
	})
	return sync.OnceFunc(func() {
		close(stopped)
		wg.Wait()
		b.out = io.MultiReader(&read, b.out)
	})
}

// finish reads the rest, and returns the whole output.
func (b *stalledBackup) finish() (string, error) {
	data, err := io.ReadAll(b.out)
	if err = errors.Join(err, b.cmd.Wait()); err != nil {
		err = fmt.Errorf("%w: %s", err, &b.stderr)
	}
	return string(data), err
}

// noiseMessages is the number of messages that storeNoise stores.
const noiseMessages = 48

// storeNoise fills the subscription "noise" with data that a backup cannot compress. The messages are all equal, so each
// has the size of a chunk.
func storeNoise(s *actor.Scenario, n *cluster.Node) {
	s.Create(n, "noise", "noise", model.Limits{})
	mustRun(s.T)(n.Command("pub", "noise", "--count", fmt.Sprint(noiseMessages), "--size", "1MiB"))
}

const backupPolicy = `policies:
  - {default-max-messages: 5000000, default-max-bytes: 1GiB}
  - {pattern: jobs, type: queue}
  - {pattern: invoices, retain-age: 24h}
`

// While the backup is being sent, a leader is killed, and the messages in it are consumed and their space is reclaimed.
func TestG01BackupUnderLoadRestoresCompletely(t *testing.T) {
	testenv.SoakOnly(t)
	alice := actor.User{Name: "alice", Password: "correct-horse"}
	s := begin(t, cluster.Options{Config: backupPolicy, Users: map[string]string{alice.Name: alice.Password},
		Env: map[string]string{"POSTHOUSE_AMQP_PLAIN_WITHOUT_TLS": "true"}})
	c, run := s.Cluster, mustRun(t)
	c.WaitBalanced(actor.Timeout)
	victim := c.Leader(1, actor.Timeout)
	exporter, other := c.Others(victim)[0], c.Others(victim)[1]
	subscriptions := map[string]actor.Subscription{
		"large":  {Name: "large", Address: "files", User: alice},
		"worker": {Address: "jobs", Queue: true, Second: true},
	}
	for i, address := range s.AddressPerShard("orders", 3) {
		name := fmt.Sprint("orders-", i)
		subscriptions[name] = actor.Subscription{Name: name, Address: address, Second: true}
	}
	subscribers := map[string]*actor.Subscriber{}
	var publishers []*actor.Publisher
	for name, sub := range subscriptions {
		sub.MayBreak = []*cluster.Node{other}
		subscribers[name] = s.Subscribe(name, other, sub)
		if name == "large" {
			subscribers[name].Leave()
			s.Publish(name, other, sub.Address, actor.Load{Count: 5, Size: 5 << 20, Window: 1}).Wait()
		} else {
			publishers = append(publishers, s.Publish(name, exporter, sub.Address, actor.Load{Every: pace()}))
			subscribers[name].More(200)
			subscribers[name].Leave()
		}
	}
	storeNoise(s, other)
	for _, body := range []string{"invoice 1", "invoice 2"} {
		run(other.Command("pub", "invoices", body))
	}
	policy := run(other.Command("export", "--policy", "--output", "json"))

	contents := s.Ledger.BeginBackup()
	stream := stallBackup(t, exporter)
	contents.End() // the cut precedes the first byte
	stopTrickle := stream.trickle()
	defer stopTrickle()
	victim.Kill()
	for _, p := range publishers {
		p.More(200)
	}
	for _, p := range publishers {
		p.Stop()
	}
	for _, b := range subscribers {
		b.Attach(other)
		b.CatchUp()
	}
	s.Remove(other, "noise")
	s.Create(other, "filler", "noise", model.Limits{MaxMessages: 1})
	run(other.Command("pub", "noise", "--count", "2560", "--size", "64KiB")) // truncates the log
	stopTrickle()
	data := []byte(run(stream.finish()))
	s.End()
	c.Retire(victim)
	c.KillAll()

	for _, size := range []int{1, 3, 5} {
		target := restoreTarget(t, size)
		t.Log(run(withInput(target.Nodes[size/2].OfflineCmd("backup", "restore", "-"), data)))
		restored, records := startRestored(t, target, contents)
		n := target.Nodes[0]
		run(n.Command("cluster", "status", "--wait", "2m"))
		if size > 1 {
			target.Retire(target.Nodes[size/2]) // the others must have everything
		}
		if noise := restored.MustShow(n, "noise"); noise.Messages != noiseMessages {
			t.Errorf("%d nodes: noise has %d messages, want %d", size, noise.Messages, noiseMessages)
		}
		for name, sub := range subscriptions {
			sub.Record = records[name]
			b := restored.Subscribe(name, n, sub)
			restored.Publish("later-"+name, n, sub.Address, actor.Load{Count: 10}).Wait()
			b.CatchUp()
		}
		if got := run(n.Command("export", "--policy", "--output", "json")); got != policy {
			t.Errorf("%d nodes: the policy is %s, want %s", size, got, policy)
		}
		if got := run(n.Command("sub", "invoices", "--since", "earliest", "--count", "2")); got != "invoice 1\ninvoice 2\n" {
			t.Errorf("%d nodes: the history is %q", size, got)
		}
		if _, err := actor.Dial(n, "", actor.User{Name: alice.Name, Password: "wrong"}); err == nil {
			t.Errorf("%d nodes: alice has logged in with a wrong password", size)
		}
		restored.End()
		target.KillAll()
	}
}

func TestFailedBackupsAndRestoresCanBeRepeated(t *testing.T) {
	testenv.SoakOnly(t)
	s := begin(t, cluster.Options{Config: backupPolicy, Routers: []cluster.Router{{Name: "hub", To: []string{"a"}}}})
	c, run, dir := s.Cluster, mustRun(t), t.TempDir()
	a, b, path := c.Nodes[0], c.Nodes[1], filepath.Join(dir, "backup")
	storeNoise(s, a)
	mustRefuse(t, "member of the cluster: a, b, c")(c.Routers[0].Command("backup", "create", path))

	s.Step("a client that vanishes frees the node for the next backup")
	stream := stallBackup(t, a)
	if _, err := a.API().Backup(t.Context()); !errors.Is(err, admin.ErrLimitExceeded) {
		t.Errorf("a second backup at one node: got %v", err)
	}
	_ = stream.cmd.Process.Kill()
	awaitBackupMetric(s, a, "failures_total", 1)

	s.Step("so does one that stops reading")
	stream = stallBackup(t, a)
	cluster.Eventually(t, 3*actor.Timeout, func() bool {
		failures, _ := a.Metric("posthouse_backup_failures_total")
		return failures == 2
	}, func() string { return "the stalled backup still runs" })
	mustRefuse(t, "is incomplete")(stream.finish())
	run(a.Command("backup", "create", path))
	complete := run(a.Command("backup", "verify", path))

	s.Step("a damaged payload fails the backup, and leaves the earlier file")
	segments, _ := filepath.Glob(filepath.Join(b.Dir, "log", "*.seg"))
	size := func(path string) int64 {
		info, _ := os.Stat(path)
		return info.Size()
	}
	segment := slices.MaxFunc(segments, func(x, y string) int { return int(size(x) - size(y)) })
	f, err := os.OpenFile(segment, os.O_WRONLY, 0)
	if err == nil {
		_, err = f.WriteAt(make([]byte, 4096), size(segment)/2)
	}
	if err := errors.Join(err, f.Close()); err != nil {
		t.Fatal(err)
	}
	mustRefuse(t, "is incomplete")(b.Command("backup", "create", path, "--force"))
	if exit, ok := errors.AsType[*exec.ExitError](b.WaitExit(actor.Timeout)); !ok || exit.ExitCode() != cluster.ExitFatal {
		t.Errorf("the damaged node: got %v, want exit code %d", exit, cluster.ExitFatal)
	}
	if files, _ := os.ReadDir(dir); len(files) != 1 || run(a.Command("backup", "verify", path)) != complete {
		t.Errorf("the failed backup has left %v", files)
	}

	s.Step("two nodes are enough, and one is not")
	run(a.Command("backup", "create", path, "--force"))
	c.Nodes[2].Kill()
	mustRefuse(t, "it needs a quorum")(a.Command("backup", "create", "-"))

	s.Step("an interrupted restore does not start, and can be repeated")
	target := restoreTarget(t, 1)
	n := target.Nodes[0]
	restore := n.OfflineCmd("backup", "restore", path)
	if err := restore.Start(); err != nil {
		t.Fatal(err)
	}
	// Poll without a pause, because the import is quick.
	for end := time.Now().Add(actor.Timeout); time.Now().Before(end); {
		if _, err := os.Stat(filepath.Join(n.Dir, "staging")); err == nil {
			break
		}
	}
	_, _ = restore.Process.Kill(), restore.Wait()
	mustRefuse(t, "run `posthouse backup restore` again")(n.Offline("serve"))
	run(n.Offline("backup", "restore", path))
	n.Start()
	target.WaitReady(actor.Timeout)
	if noise := actor.Begin(t, target).MustShow(n, "noise"); noise.Messages != noiseMessages {
		t.Errorf("noise has %d messages, want %d", noise.Messages, noiseMessages)
	}
}

func TestG01RestoredNodeDoesNotServeBesideTheOldCluster(t *testing.T) {
	testenv.SoakOnly(t)
	s := begin(t, cluster.Options{})
	a, b, c := s.Cluster.Nodes[0], s.Cluster.Nodes[1], s.Cluster.Nodes[2]
	run, path := mustRun(t), filepath.Join(t.TempDir(), "backup")
	run(a.Command("subscription", "create", "billing", "orders"))
	run(a.Command("backup", "create", path))
	c.Kill()
	c.Wipe()
	mustRefuse(t, "running with data: a, b")(c.Offline("backup", "restore", path))

	s.Step("a restored node does not serve from old members that return")
	a.Kill()
	b.Kill()
	run(c.Offline("backup", "restore", path))
	for _, n := range s.Cluster.Nodes {
		n.Start()
	}
	s.Eventually(func() bool { _, err := a.Command("pub", "orders", "old"); return err == nil }, a.Log)
	s.Eventually(func() bool { return strings.Contains(c.Log(), "already belongs to a cluster") }, c.Log)
	if out, err := c.Command("pub", "orders", "lost", "--timeout", "10s"); err == nil {
		t.Errorf("the restored node has accepted a message for the old cluster: %s", out)
	}

	s.Step("it serves once they are empty")
	for _, n := range []*cluster.Node{a, b} {
		n.Kill()
		n.Wipe()
	}
	a.Start()
	b.Start()
	s.Cluster.WaitReady(2 * actor.Timeout)
	run(c.Command("pub", "orders", "new"))
}

// Peers with another number of shards do not join, so the restored node would store messages on a single disk.
func TestG01RestoredNodeWaitsForPeersWithItsShards(t *testing.T) {
	testenv.SoakOnly(t)
	s := begin(t, cluster.Options{Shards: 3})
	a := s.Cluster.Nodes[0]
	peers := s.Cluster.Nodes[1:]
	run := mustRun(t)
	path := filepath.Join(t.TempDir(), "backup")
	run(a.Command("subscription", "create", "billing", "orders"))
	run(a.Command("pub", "orders", "old"))
	run(a.Command("backup", "create", path))
	for _, n := range s.Cluster.Nodes {
		n.Kill()
		n.Wipe()
	}
	run(a.Offline("backup", "restore", path))

	s.Step("the restored node accepts nothing while its peers have the wrong number")
	a.Start()
	for _, n := range peers {
		n.Setenv(t, "POSTHOUSE_CLUSTER_SHARDS", "6")
		n.Start()
	}
	s.Eventually(func() bool { return strings.Contains(a.Log(), "but the backup has 3") }, a.Log)
	if out, err := a.Command("pub", "orders", "unsafe", "--timeout", "5s"); err == nil {
		t.Errorf("the restored node has accepted a message alone: %s", out)
	}

	s.Step("it serves once they are corrected")
	for _, n := range peers {
		n.Kill()
		n.Setenv(t, "POSTHOUSE_CLUSTER_SHARDS", "3")
		n.Start()
	}
	s.Cluster.WaitReady(2 * actor.Timeout)
	run(a.Command("pub", "orders", "new"))
	if billing := s.MustShow(a, "billing"); billing.Messages != 2 {
		t.Errorf("billing has %d messages, want the old one and the new one", billing.Messages)
	}
}

func TestBackupHangupLeavesNoFile(t *testing.T) {
	testenv.SoakOnly(t)
	s := begin(t, cluster.Options{Nodes: 1})
	a, dir := s.Cluster.Nodes[0], t.TempDir()
	a.Pause()
	defer a.Continue()
	// Under nohup, the command would inherit an ignored SIGHUP and only time out. A handled signal is not inherited.
	hangups := make(chan os.Signal, 1)
	signal.Notify(hangups, syscall.SIGHUP)
	defer signal.Stop(hangups)
	create := a.Cmd("backup", "create", filepath.Join(dir, "backup"), "--timeout", "5m")
	if err := create.Start(); err != nil {
		t.Fatal(err)
	}
	s.Eventually(func() bool { files, _ := os.ReadDir(dir); return len(files) > 0 }, func() string { return "no partial file" })
	_ = create.Process.Signal(syscall.SIGHUP)
	err := create.Wait()
	if files, _ := os.ReadDir(dir); err == nil || len(files) > 0 {
		t.Errorf("backup create ended with %v, and left %v", err, files)
	}
}
