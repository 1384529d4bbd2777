//go:build e2e

package chaos

import (
	"bytes"
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/posthouse/posthouse/test/harness/actor"
	"github.com/posthouse/posthouse/test/harness/cluster"
	"github.com/posthouse/posthouse/test/harness/testenv"
)

// reaction is what a node does about a damaged file at startup.
type reaction int

const (
	none      reaction = iota // the damage does not apply to this file
	refuses                   // it exits with the cause and a remedy, at every start
	heals                     // it logs the damage and recovers from its peers
	exitsOnce                 // it exits with the cause and a remedy, and heals at the next start
	harmless                  // it recreates the file, and loses nothing
)

// classes lists the kinds of files in a data directory, and the expected reaction to each damage.
var classes = []struct {
	name, pattern string
	want          [3]reaction // indexed like damages
}{
	{"last segment", lastSegment, [3]reaction{heals, heals, heals}},
	{"retired segment", retiredSegment, [3]reaction{exitsOnce, heals, heals}}, // only its size is checked at startup
	{"segment list", "log/SHARD.list", [3]reaction{heals, heals, heals}},
	{"journal segment", "log/ffffffff.*.seg", [3]reaction{refuses, refuses, refuses}}, // holds the membership
	{"journal list", "log/ffffffff.list", [3]reaction{refuses, refuses, refuses}},
	{"state table", "state/*.sst", [3]reaction{refuses, refuses, refuses}},
	{"state manifest", "state/MANIFEST-*", [3]reaction{refuses, refuses, refuses}},
	{"state marker", "state/marker.manifest.*", [3]reaction{none, none, refuses}},
	{"identity", "identity", [3]reaction{refuses, refuses, refuses}},
	{"watermarks", "watermarks", [3]reaction{harmless, harmless, refuses}}, // holds two copies
	{"votes", "votes", [3]reaction{harmless, harmless, heals}},             // holds two copies
	{"reserve", "reserve", [3]reaction{none, harmless, harmless}},          // never read
	{"staged table", stagedTables, [3]reaction{heals, heals, heals}},       // removed at every start
}

// victimOf returns the most important file of a class: the current manifest, the last or a retired segment of the
// backlog's shard, or else the largest.
func (b *backlogged) victimOf(n *cluster.Node, pattern string) string {
	t := b.T
	t.Helper()
	if dir, ok := strings.CutSuffix(pattern, "/MANIFEST-*"); ok {
		return manifestOf(t, filepath.Join(n.Dir, dir))
	}
	found := b.glob(n, pattern)
	if len(found) == 0 {
		t.Fatalf("node %s has no file like %s", n.Name, pattern)
	}
	switch pattern { // found is sorted, and the numbers have leading zeros
	case lastSegment:
		return found[len(found)-1]
	case retiredSegment:
		return found[1] // the first one may be sparse, and about to be deleted
	}
	best, limit := "", int64(-1)
	for _, path := range found {
		if info, err := os.Stat(path); err == nil && info.Size() > limit {
			best, limit = path, info.Size()
		}
	}
	return best
}

// shardName returns the backlog's shard as it appears in file names. It asks another node than n.
func (b *backlogged) shardName(n *cluster.Node) string {
	b.T.Helper()
	return fmt.Sprintf("%08x", b.MustShow(b.Cluster.Others(n)[0], b.away.Name()).Shard)
}

// glob returns a node's files that match pattern. SHARD stands for the shard of the backlog.
func (b *backlogged) glob(n *cluster.Node, pattern string) []string {
	b.T.Helper()
	found, err := filepath.Glob(filepath.Join(n.Dir, strings.Replace(pattern, "SHARD", b.shardName(n), 1)))
	if err != nil {
		b.T.Fatal(err)
	}
	return found
}

// These patterns get special treatment. The first two match the same files, and victimOf picks different ones.
const (
	lastSegment    = "log/SHARD.*.seg"
	retiredSegment = "log/SHARD.0*.seg" // its entries have left the log, and it holds a part of the backlog
	stagedTables   = "staging/*/*.sst"  // of a snapshot that is being received
)

// manifestOf returns a database's current manifest, which the marker with the highest number names.
func manifestOf(t testing.TB, dir string) string {
	t.Helper()
	markers, err := filepath.Glob(filepath.Join(dir, "marker.manifest.*"))
	if err != nil || len(markers) == 0 {
		t.Fatalf("%s has no manifest: %v", dir, err)
	}
	_, name, _ := strings.Cut(slices.Max(markers), "MANIFEST-")
	return filepath.Join(dir, "MANIFEST-"+name)
}

// damages lists the ways to damage a file with the content b.
var damages = []struct {
	name string
	do   func(path string, b []byte) error
}{
	{"a bit flipped", func(path string, b []byte) error {
		b[len(b)/3] ^= 0x10
		return os.WriteFile(path, b, 0o600)
	}},
	{"truncated", func(path string, b []byte) error { return os.Truncate(path, int64(len(b)/2)) }},
	{"deleted", func(path string, _ []byte) error { return os.Remove(path) }},
}

// replicaID returns the random ID of a data directory.
func replicaID(t testing.TB, n *cluster.Node) string {
	t.Helper()
	text, err := os.ReadFile(filepath.Join(n.Dir, "identity"))
	if err != nil {
		t.Fatal(err)
	}
	var id struct{ Replica string }
	line, _, _ := strings.Cut(string(text), "\n")
	if err := json.Unmarshal([]byte(line), &id); err != nil || id.Replica == "" {
		t.Fatalf("identity of node %s: %v: %s", n.Name, err, text)
	}
	return id.Replica
}

// backlogged is a scenario with one subscription that is consumed and one that builds a backlog.
type backlogged struct {
	*actor.Scenario
	reader, away *actor.Subscriber
	shop, quiet  *actor.Publisher
}

// backlog starts the publishers at node shop and the subscriber at node reader.
func backlog(s *actor.Scenario, shop, reader *cluster.Node) *backlogged {
	s.T.Helper()
	orders, archive := s.Name("orders"), s.Name("quiet") // namespaces in different shards
	b := &backlogged{Scenario: s}
	b.reader = s.Subscribe("reader", reader, actor.Subscription{Address: orders, Limits: highLimits, MayBreak: []*cluster.Node{reader, shop}})
	b.away = s.Subscribe("away", reader, actor.Subscription{Address: archive, Limits: highLimits, MayBreak: s.Cluster.Nodes})
	b.away.Leave()
	b.quiet = s.Publish("quiet", shop, archive, actor.Load{Window: 50, Size: 5000, Every: 2 * time.Millisecond})
	b.shop = s.Publish("shop", shop, orders, actor.Load{Window: 50, Size: 500, Every: 2 * time.Millisecond})
	b.shop.More(200)
	b.quiet.More(200)
	return b
}

// end stops publishing, kills a node that was never damaged, and consumes the backlog at the repaired one. That exposes
// any data that the repaired replica lacks.
func (b *backlogged) end(returned, without *cluster.Node) {
	b.T.Helper()
	b.shop.Stop()
	b.quiet.Stop()
	b.reader.CatchUp()
	awaitCaughtUp(b.Scenario, returned)
	b.Step("kill node %s, so that node %s is needed", without.Name, returned.Name)
	without.Kill()
	b.away.Attach(returned)
	b.away.CatchUp()
	b.End()
}

// wipe deletes a stopped node's data and starts it as a new replica.
func (b *backlogged) wipe(n *cluster.Node, before string) {
	b.T.Helper()
	if err := os.RemoveAll(n.Dir); err != nil {
		b.T.Fatal(err)
	}
	n.Restart()
	b.Cluster.WaitReady(actor.Timeout)
	awaitCaughtUp(b.Scenario, n)
	if replicaID(b.T, n) == before {
		b.T.Errorf("node %s rejoined under its old replica ID without its data", n.Name)
	}
}

// A file of a stopped node is damaged. The node refuses to start and gives a remedy, recovers from its peers, or
// recreates the file. A node that refuses is wiped and rejoins as a new replica. No accepted message is lost, and
// clients at other nodes see no error.
func TestG10NodeWithADamagedFileHealsOrRefusesToStart(t *testing.T) {
	testenv.SoakOnly(t)
	for i, class := range classes {
		for j, damage := range damages {
			want := class.want[j]
			if want == none {
				continue
			}
			t.Run(class.name+" "+damage.name, func(t *testing.T) {
				s := begin(t)
				victim := s.Cluster.Nodes[i%3]
				others := s.Cluster.Others(victim)
				b := backlog(s, others[0], others[1])
				b.stop(victim, class.pattern)
				path := b.victimOf(victim, class.pattern)
				before := replicaID(t, victim)
				text, err := os.ReadFile(path)
				if err == nil {
					err = damage.do(path, text)
				}
				if err != nil {
					t.Fatal(err)
				}
				s.Step("node %s, %s (%d bytes): %s", victim.Name, filepath.Base(path), len(text), damage.name)
				logged := logFromNow(victim)
				victim.Restart()
				got := b.reactionOf(victim, logged, path)
				if got == refuses && want == exitsOnce {
					b.refusal(victim, logged, path)
					logged = logFromNow(victim)
					victim.Restart()
					if got = b.reactionOf(victim, logged, path); got == heals {
						got = exitsOnce
					}
				}
				if got != want {
					t.Errorf("the node %s, want that it %s: %s", got, want, damageLines(logged()))
				}
				if got == refuses {
					b.refusal(victim, logged, path)
					logged := logFromNow(victim)
					victim.Restart()
					b.refusal(victim, logged, path)
					b.shop.More(100)
					b.wipe(victim, before)
				}
				b.shop.More(100)
				awaitCaughtUp(s, victim)
				awaitNothingStaged(s, victim)
				b.end(victim, others[0])
			})
		}
	}
}

func (v reaction) String() string {
	return [...]string{"does nothing", "refuses", "heals", "exits once and then heals", "recreates the file"}[v]
}

// stop stops a node so that it leaves a file that matches pattern: during a snapshot transfer for staging files, and
// otherwise gracefully.
func (b *backlogged) stop(n *cluster.Node, pattern string) {
	b.T.Helper()
	if pattern == stagedTables {
		b.truncateLog(b.Cluster.Others(n))
		n.Kill()
		b.startSlowTransfer(n, time.Millisecond)
		// Wait for the large shard, because small transfers finish before the kill. Its first table is complete once the
		// second exists.
		pattern = "staging/" + b.shardName(n) + "/00000001.sst"
		b.Eventually(func() bool {
			found, err := filepath.Glob(filepath.Join(n.Dir, pattern))
			return err == nil && len(found) > 0
		}, func() string { return "there is no " + pattern })
		n.Kill()
		if err := os.Remove(atStart(n)); err != nil {
			b.T.Fatal(err)
		}
		return
	}
	if pattern == retiredSegment {
		b.truncateLog(b.Cluster.Nodes)
	}
	if err := n.Terminate(); err != nil {
		b.T.Fatal(err)
	}
}

// repairMessages are the log messages of a node that recovers from a damaged log or an interrupted transfer.
var repairMessages = []string{"discarded the damaged log", "removing the staged files"}

// reactionOf waits until a node has exited, or has caught up and scrubbed its files, and returns its reaction. The
// damage counts as harmless only if the file was recreated.
func (b *backlogged) reactionOf(n *cluster.Node, logged func() string, path string) (got reaction) {
	b.T.Helper()
	damaged, err := os.ReadFile(path)
	if err != nil && !os.IsNotExist(err) {
		b.T.Fatal(err)
	}
	var reason string
	b.Eventually(func() bool {
		if !n.Running() {
			got = refuses
			return true
		}
		if reason = missing(b.Cluster, n); reason != "" {
			return false
		}
		if !strings.Contains(logged(), "scrub found no damage") {
			reason = "it has not read all files"
			return false
		}
		if slices.ContainsFunc(repairMessages, func(text string) bool { return strings.Contains(logged(), text) }) {
			got = heals
			return true
		}
		if now, err := os.ReadFile(path); err != nil || bytes.Equal(now, damaged) {
			reason = "it logged nothing, and " + path + " is still damaged"
			return false
		}
		got = harmless
		return true
	}, func() string {
		return fmt.Sprintf("node %s has neither exited nor caught up: %s: %s", n.Name, reason, damageLines(logged()))
	})
	b.Step("node %s %s: %s", n.Name, got, damageLines(logged()))
	return got
}

// refusal waits for a node to exit, and checks that it names the damage and a remedy.
func (b *backlogged) refusal(n *cluster.Node, logged func() string, path string) {
	b.T.Helper()
	code := exitCode(n.WaitExit(actor.Timeout))
	if code != cluster.ExitFatal {
		b.T.Errorf("exit code %d, not %d", code, cluster.ExitFatal)
	}
	remedies := []string{"start again", "start the node again", "start with an empty one"}
	for _, words := range [][]string{{path, filepath.Dir(path), "data directory"}, {"is damaged"}, remedies} {
		if !slices.ContainsFunc(words, func(w string) bool { return strings.Contains(logged(), w) }) {
			b.T.Errorf("the node did not log any of %q: %s", words, damageLines(logged()))
		}
	}
}

// damageLines returns the first log lines that mention damage.
func damageLines(log string) string {
	var found []string
	for line := range strings.Lines(log) {
		for _, word := range []string{"damaged", "corrupt", "missing", "start node", "too short"} {
			if strings.Contains(line, word) {
				found = append(found, strings.TrimSpace(line))
				break
			}
		}
	}
	return strings.Join(found[:min(len(found), 5)], "\n    ")
}

// An empty data directory under an old name joins as a new replica, and can then complete a quorum.
func TestG10EmptyDirectoryJoinsAsANewReplica(t *testing.T) {
	testenv.SoakOnly(t)
	s := begin(t)
	victim := s.Cluster.Leader(0, actor.Timeout)
	others := s.Cluster.Others(victim)
	b := backlog(s, others[0], others[1])
	before := replicaID(t, victim)
	victim.Kill()
	b.shop.More(100)
	b.wipe(victim, before)
	s.Step("node %s is a new replica", victim.Name)
	b.shop.More(100)
	b.end(victim, others[1])
}
