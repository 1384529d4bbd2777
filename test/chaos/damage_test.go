package chaos

import (
	"bytes"
	"encoding/binary"
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/posthouse/posthouse/test/actor"
	"github.com/posthouse/posthouse/test/proc"
	"github.com/posthouse/posthouse/test/testenv"
)

// reaction is what a node does about a damaged file at startup.
type reaction int

const (
	none     reaction = iota // the damage does not apply to this file
	refuses                  // it exits with the cause and a remedy, at every start
	heals                    // it logs the damage and recovers from its peers
	harmless                 // it recreates the file, and loses nothing
)

// classes lists the kinds of files in a data directory, and the expected reaction to each damage. There are two
// reactions where the result depends on how much of the log has been flushed to tables.
var classes = []struct {
	name, pattern string
	want          [3][]reaction // indexed like damages
}{
	{"log wal", logWAL, [3][]reaction{{refuses, heals}, {refuses, heals}, {refuses, heals}}},
	{"log table", "log/*.sst", [3][]reaction{{refuses}, {refuses}, {refuses}}},
	{"log manifest", "log/MANIFEST-*", [3][]reaction{{refuses}, {refuses}, {refuses}}},
	{"log marker", "log/marker.manifest.*", [3][]reaction{{none}, {none}, {refuses}}}, // empty; its name is its content
	{"state table", "state/*.sst", [3][]reaction{{refuses}, {refuses}, {refuses}}},
	{"state manifest", "state/MANIFEST-*", [3][]reaction{{refuses}, {refuses}, {refuses}}},
	{"state marker", "state/marker.manifest.*", [3][]reaction{{none}, {none}, {refuses}}},
	{"identity", "identity", [3][]reaction{{refuses}, {refuses}, {refuses}}},
	{"watermarks", "watermarks", [3][]reaction{{harmless}, {harmless}, {refuses}}}, // holds two copies
	{"votes", "votes", [3][]reaction{{harmless}, {harmless}, {heals}}},             // holds two copies
	{"reserve", "reserve", [3][]reaction{{none}, {harmless}, {harmless}}},          // never read
	{"staging", "staging/*/progress", [3][]reaction{{heals}, {heals}, {heals}}},
	{"staged table", stagedTables, [3][]reaction{{heals}, {heals}, {heals}}},
}

// victimOf returns the most important file of a class: the current manifest or write-ahead log, or else the largest.
func victimOf(t testing.TB, n *proc.Node, pattern string) string {
	t.Helper()
	if dir, ok := strings.CutSuffix(pattern, "/MANIFEST-*"); ok {
		return manifestOf(t, filepath.Join(n.Dir, dir))
	}
	if pattern == logWAL {
		return newestWAL(t, n)
	}
	found, err := filepath.Glob(filepath.Join(n.Dir, pattern))
	if err != nil {
		t.Fatal(err)
	}
	best, limit := "", int64(-1)
	for _, path := range found {
		if info, err := os.Stat(path); err == nil && info.Size() > limit {
			best, limit = path, info.Size()
		}
	}
	if best == "" {
		t.Fatalf("node %s has no file like %s", n.Name, pattern)
	}
	return best
}

// logWAL is the pattern of the write-ahead logs.
const logWAL = "log/*.log"

// stagedTables matches the tables of a snapshot that is being received.
const stagedTables = "staging/*/*.sst"

// newestWAL returns the current write-ahead log. Older ones are obsolete.
func newestWAL(t testing.TB, n *proc.Node) string {
	t.Helper()
	found, err := filepath.Glob(filepath.Join(n.Dir, logWAL))
	if err != nil || len(found) == 0 {
		t.Fatalf("node %s has no write-ahead log: %v", n.Name, err)
	}
	return slices.Max(found) // the numbers have leading zeros
}

// inUse reads a file and returns how many of its leading bytes are in use. A write-ahead log may reuse an older file,
// whose remaining blocks are ignored. Each block starts with a checksum (4 bytes), a length (2), a type (1) and its
// log's number.
func inUse(t testing.TB, path string) (b []byte, used int) {
	t.Helper()
	b, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	var number uint32
	if _, err := fmt.Sscanf(filepath.Base(path), "%d.log", &number); err != nil {
		return b, len(b)
	}
	const block = 32 << 10
	for next := block; next+11 <= len(b) && binary.LittleEndian.Uint32(b[next+7:]) == number; next += block {
		used = next
	}
	return b, used
}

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

// damages lists the ways to damage a file whose first used bytes are in use.
var damages = []struct {
	name string
	do   func(path string, b []byte, used int) error
}{
	{"a bit flipped", func(path string, b []byte, used int) error {
		b[used/3] ^= 0x10
		return os.WriteFile(path, b, 0o600)
	}},
	{"truncated", func(path string, _ []byte, used int) error { return os.Truncate(path, int64(used/2)) }},
	{"deleted", func(path string, _ []byte, _ int) error { return os.Remove(path) }},
}

// replicaID returns the random ID of a data directory.
func replicaID(t testing.TB, n *proc.Node) string {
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
func backlog(s *actor.Scenario, shop, reader *proc.Node) *backlogged {
	s.T.Helper()
	orders, archive := s.Name("orders"), s.Name("quiet") // namespaces in different shards
	b := &backlogged{Scenario: s}
	b.reader = s.Subscribe("reader", reader, actor.Subscription{Address: orders, Limits: highLimits, MayBreak: []*proc.Node{reader, shop}})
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
func (b *backlogged) end(returned, without *proc.Node) {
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
func (b *backlogged) wipe(n *proc.Node, before string) {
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
func TestG10DamagedFiles(t *testing.T) {
	testenv.SoakOnly(t)
	for i, class := range classes {
		for j, damage := range damages {
			want := class.want[j]
			if want[0] == none {
				continue
			}
			t.Run(class.name+" "+damage.name, func(t *testing.T) {
				s := begin(t)
				victim := s.Cluster.Nodes[i%3]
				others := s.Cluster.Others(victim)
				b := backlog(s, others[0], others[1])
				b.stop(victim, class.pattern)
				path := victimOf(t, victim, class.pattern)
				text, used := inUse(t, path)
				before := replicaID(t, victim)
				if err := damage.do(path, text, used); err != nil {
					t.Fatal(err)
				}
				s.Step("node %s, %s (%d of %d bytes in use): %s", victim.Name, filepath.Base(path), used, len(text), damage.name)
				logged := logFromNow(victim)
				victim.Restart()
				got := b.reactionOf(victim, logged, path)
				if !slices.Contains(want, got) {
					t.Errorf("the node %s, want one of %v: %s", got, want, damageLines(logged()))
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
				b.end(victim, others[0])
			})
		}
	}
}

func (v reaction) String() string {
	return [...]string{"does nothing", "refuses", "heals", "recreates the file"}[v]
}

// stop stops a node so that it leaves a file that matches pattern: during a snapshot transfer for staging files, and
// otherwise gracefully.
func (b *backlogged) stop(n *proc.Node, pattern string) {
	b.T.Helper()
	if strings.HasPrefix(pattern, "staging/") {
		b.truncateLog(b.Cluster.Others(n))
		n.Kill()
		by := 200 * time.Millisecond
		if pattern == stagedTables {
			// The first table is recorded in the progress file only once the second exists.
			pattern, by = "staging/*/00000001.sst", time.Millisecond
		}
		b.startSlowTransfer(n, by)
		// Wait for a file of the large shard, because small transfers finish before the kill.
		pattern = strings.Replace(pattern, "*", fmt.Sprintf("%08x", b.MustShow(b.Cluster.Others(n)[0], b.away.Name()).Shard), 1)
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
	for range 5 { // the log's tables are written at startup, from the previous write-ahead log
		if err := n.Terminate(); err != nil {
			b.T.Fatal(err)
		}
		if b.left(n, pattern) {
			return
		}
		n.Restart()
		b.Cluster.WaitReady(actor.Timeout)
		b.quiet.More(100)
	}
	b.T.Fatalf("node %s never leaves a file like %s", n.Name, pattern)
}

// left reports whether a stopped node has a matching file with data in it. A write-ahead log may be almost empty.
func (b *backlogged) left(n *proc.Node, pattern string) bool {
	b.T.Helper()
	if pattern == logWAL {
		_, used := inUse(b.T, newestWAL(b.T, n))
		return used > 64<<10
	}
	found, err := filepath.Glob(filepath.Join(n.Dir, pattern))
	return err != nil || len(found) > 0
}

// repairMessages are the log messages of a node that recovers from a damaged log or an interrupted transfer.
var repairMessages = []string{"discarded the damaged log", "removing the staged files"}

// reactionOf waits until a node has exited, or has caught up and scrubbed its tables, and returns its reaction. The
// damage counts as harmless only if the file was recreated.
func (b *backlogged) reactionOf(n *proc.Node, logged func() string, path string) (got reaction) {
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
			reason = "it has not read all tables"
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
func (b *backlogged) refusal(n *proc.Node, logged func() string, path string) {
	b.T.Helper()
	code := exitCode(n.WaitExit(actor.Timeout))
	if code != proc.ExitFatal {
		b.T.Errorf("exit code %d, not %d", code, proc.ExitFatal)
	}
	for _, words := range [][]string{{path, filepath.Dir(path), "data directory"}, {"is damaged"}, {"start again", "start with an empty one"}} {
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
func TestG10EmptyDirectory(t *testing.T) {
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
