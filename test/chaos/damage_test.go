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

	"github.com/posthouse/posthouse/cmd/posthouse/cli"
	"github.com/posthouse/posthouse/test/actor"
	"github.com/posthouse/posthouse/test/proc"
	"github.com/posthouse/posthouse/test/testenv"
)

// A verdict is what a node makes of a damaged file at its start.
type verdict int

const (
	none     verdict = iota // there is nothing to damage
	refuses                 // it ends, and names what is wrong and what to do; and so again at the next start
	heals                   // it repairs itself from the others, and says so
	harmless                // nothing that counts is lost: the file is made anew
)

// classes are the kinds of files in a data directory: patterns of names, and what each of the damages comes to. Where it depends on
// what of the log a table holds already, there are two verdicts.
var classes = []struct {
	name, pattern string
	want          [3][]verdict // of damages
}{
	{"log wal", logWAL, [3][]verdict{{refuses, heals}, {refuses, heals}, {refuses, heals}}},
	{"log table", "log/*.sst", [3][]verdict{{refuses}, {refuses}, {refuses}}},
	{"log manifest", "log/MANIFEST-*", [3][]verdict{{refuses}, {refuses}, {refuses}}},
	{"log marker", "log/marker.manifest.*", [3][]verdict{{none}, {none}, {refuses}}}, // it is empty: its name is what it says
	{"state table", "state/*.sst", [3][]verdict{{refuses}, {refuses}, {refuses}}},
	{"state manifest", "state/MANIFEST-*", [3][]verdict{{refuses}, {refuses}, {refuses}}},
	{"state marker", "state/marker.manifest.*", [3][]verdict{{none}, {none}, {refuses}}},
	{"identity", "identity", [3][]verdict{{refuses}, {refuses}, {refuses}}},
	{"marks", "marks", [3][]verdict{{harmless}, {harmless}, {refuses}}},  // there are two copies of them
	{"votes", "votes", [3][]verdict{{harmless}, {harmless}, {heals}}},    // and of these
	{"reserve", "reserve", [3][]verdict{{none}, {harmless}, {harmless}}}, // nobody reads it
	{"staging", "staging/*/progress", [3][]verdict{{heals}, {heals}, {heals}}},
	{"staged table", stagedTables, [3][]verdict{{heals}, {heals}, {heals}}},
}

// victimOf is the file of a class that most depends on: the manifest in use, the write-ahead log in use, else the largest.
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
	best, most := "", int64(-1)
	for _, path := range found {
		if info, err := os.Stat(path); err == nil && info.Size() > most {
			best, most = path, info.Size()
		}
	}
	if best == "" {
		t.Fatalf("node %s has no file like %s", n.Name, pattern)
	}
	return best
}

// logWAL is the pattern of the write-ahead logs.
const logWAL = "log/*.log"

// stagedTables is the pattern of the tables of a state that is being taken.
const stagedTables = "staging/*/*.sst"

// newestWAL is the write-ahead log in use. The older ones are in tables already, and only wait for their removal.
func newestWAL(t testing.TB, n *proc.Node) string {
	t.Helper()
	found, err := filepath.Glob(filepath.Join(n.Dir, logWAL))
	if err != nil || len(found) == 0 {
		t.Fatalf("node %s has no write-ahead log: %v", n.Name, err)
	}
	return slices.Max(found) // their numbers have leading zeros
}

// inUse reads a file, and says how much of its beginning counts. A write-ahead log may be written over an older one, whose rest is behind
// it and is missed by nobody: each block begins with checksum 4, length 2, kind 1, and the number of the log that it was written for.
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

// manifestOf is the manifest that a database uses: its marker is the one with the highest number, and names it.
func manifestOf(t testing.TB, dir string) string {
	t.Helper()
	markers, err := filepath.Glob(filepath.Join(dir, "marker.manifest.*"))
	if err != nil || len(markers) == 0 {
		t.Fatalf("%s has no manifest: %v", dir, err)
	}
	_, name, _ := strings.Cut(slices.Max(markers), "MANIFEST-")
	return filepath.Join(dir, "MANIFEST-"+name)
}

// damages are what disks and people do to files, of which so many bytes are in use.
var damages = []struct {
	name string
	do   func(path string, b []byte, used int) error
}{
	{"a bit flipped", func(path string, b []byte, used int) error {
		b[used/3] ^= 0x10
		return os.WriteFile(path, b, 0o600)
	}},
	{"cut", func(path string, _ []byte, used int) error { return os.Truncate(path, int64(used/2)) }},
	{"deleted", func(path string, _ []byte, _ int) error { return os.Remove(path) }},
}

// replicaID is the random name of a data directory.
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

// backlogged is a shop that publishes to a subscription, of whose messages a part is read and a part stays on the nodes.
type backlogged struct {
	*actor.Scenario
	reader, away *actor.Subscriber
	shop, quiet  *actor.Publisher
}

// backlog starts publishers at one node, and a subscriber at another; one more subscription is away.
func backlog(s *actor.Scenario, shop, reader *proc.Node) *backlogged {
	s.T.Helper()
	orders, archive := s.Name("orders"), s.Name("archive")
	b := &backlogged{Scenario: s}
	b.reader = s.Subscribe("reader", reader, actor.Subscription{Address: orders, Limits: roomy, MayBreak: []*proc.Node{reader, shop}})
	b.away = s.Subscribe("away", reader, actor.Subscription{Address: archive, Limits: roomy, MayBreak: s.Cluster.Nodes})
	b.away.Leave()
	b.quiet = s.Publish("quiet", shop, archive, actor.Load{Window: 50, Size: 5000, Every: 2 * time.Millisecond})
	b.shop = s.Publish("shop", shop, orders, actor.Load{Window: 50, Size: 500, Every: 2 * time.Millisecond})
	b.shop.More(200)
	b.quiet.More(200)
	return b
}

// end stops publishing, takes away a node that always was whole, and reads all on what is left: what a replica
// that came back lacks is missed now.
func (b *backlogged) end(returned, without *proc.Node) {
	b.T.Helper()
	b.shop.Stop()
	b.quiet.Stop()
	b.reader.CatchUp()
	whole(b.Scenario, returned)
	b.Step("node %s is killed; node %s is needed now", without.Name, returned.Name)
	without.Kill()
	b.away.Attach(returned)
	b.away.CatchUp()
	b.End()
}

// empty puts an empty directory in the place of a stopped node's data, and starts it: a new replica under the old name.
func (b *backlogged) empty(n *proc.Node, before string) {
	b.T.Helper()
	if err := os.RemoveAll(n.Dir); err != nil {
		b.T.Fatal(err)
	}
	n.Restart()
	b.Cluster.WaitReady(actor.Timeout)
	whole(b.Scenario, n)
	if replicaID(b.T, n) == before {
		b.T.Errorf("node %s has come back as the replica that it was, without its data", n.Name)
	}
}

// A file of a stopped node is damaged. The node does not start, and names what is wrong and what to do; or it repairs itself
// from the others, and says so; or nothing depends on the file, and it is made anew. One that refuses is emptied and comes back as a
// new replica, filled by the others. Nothing that was accepted is lost, and no client at another node notices.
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
				said := lines(victim)
				victim.Restart()
				got := b.verdictOf(victim, said, path)
				if !slices.Contains(want, got) {
					t.Errorf("the node %s, but %v is right: %s", got, want, told(said()))
				}
				if got == refuses {
					b.refusal(victim, said, path)
					said := lines(victim)
					victim.Restart()
					b.refusal(victim, said, path)
					b.shop.More(100)
					b.empty(victim, before)
				}
				b.shop.More(100)
				whole(s, victim)
				b.end(victim, others[0])
			})
		}
	}
}

func (v verdict) String() string {
	return [...]string{"does nothing", "refuses", "heals", "makes the file anew"}[v]
}

// stop stops a node so that it leaves a file of a kind behind: in an orderly way, so that all it has is in its place, or while
// it is being filled.
func (b *backlogged) stop(n *proc.Node, pattern string) {
	b.T.Helper()
	if strings.HasPrefix(pattern, "staging/") {
		b.cutLog(b.Cluster.Others(n))
		n.Kill()
		by := 200 * time.Millisecond
		if pattern == stagedTables {
			// The first counts when there is a second: until then it is not in the progress, and made anew in any case.
			pattern, by = "staging/*/00000001.sst", time.Millisecond
		}
		b.startFilling(n, by)
		// What is small is over soon: the file must be one of a large state, to be there when the node is gone.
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
	for range 5 { // the tables of the log are made at a start, of what the last life has left in the write-ahead log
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

// left says whether a stopped node has left a file of a kind behind on which something depends: a write-ahead log may be one that has
// just been begun.
func (b *backlogged) left(n *proc.Node, pattern string) bool {
	b.T.Helper()
	if pattern == logWAL {
		_, used := inUse(b.T, newestWAL(b.T, n))
		return used > 64<<10
	}
	found, err := filepath.Glob(filepath.Join(n.Dir, pattern))
	return err != nil || len(found) > 0
}

// healed is what a node says that repairs itself: a log below its mark, a transfer that was cut off.
var healed = []string{"discarded the damaged log", "staged files of a finished, damaged or older import are removed"}

// verdictOf waits until a node has ended, or is whole and has read all its tables, and says which way it went. A file that nothing
// depends on must be there again, and not as it was damaged, before it counts as made anew.
func (b *backlogged) verdictOf(n *proc.Node, said func() string, path string) (got verdict) {
	b.T.Helper()
	damaged, err := os.ReadFile(path)
	if err != nil && !os.IsNotExist(err) {
		b.T.Fatal(err)
	}
	var why string
	b.Eventually(func() bool {
		if !n.Running() {
			got = refuses
			return true
		}
		if why = missing(b.Cluster, n); why != "" {
			return false
		}
		if !strings.Contains(said(), "all tables were read and are sound") {
			why = "it has not read all tables"
			return false
		}
		if slices.ContainsFunc(healed, func(text string) bool { return strings.Contains(said(), text) }) {
			got = heals
			return true
		}
		if now, err := os.ReadFile(path); err != nil || bytes.Equal(now, damaged) {
			why = "it says nothing, and " + path + " is as the damage has left it"
			return false
		}
		got = harmless
		return true
	}, func() string {
		return fmt.Sprintf("node %s neither ends nor is whole: %s: %s", n.Name, why, told(said()))
	})
	b.Step("node %s %s: %s", n.Name, got, told(said()))
	return got
}

// refusal waits for the end of a node that refuses, with a word on what is damaged and what to do.
func (b *backlogged) refusal(n *proc.Node, said func() string, path string) {
	b.T.Helper()
	code := exitCode(n.WaitExit(actor.Timeout))
	if code != cli.ExitFatal {
		b.T.Errorf("exit code %d, not %d", code, cli.ExitFatal)
	}
	for _, words := range [][]string{{path, filepath.Dir(path), "data directory"}, {"is damaged"}, {"start again", "start with an empty one"}} {
		if !slices.ContainsFunc(words, func(w string) bool { return strings.Contains(said(), w) }) {
			b.T.Errorf("the node did not say %q: %s", words, told(said()))
		}
	}
}

// told is what of a log is about damage.
func told(log string) string {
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

// An empty data directory under an old name: a new replica joins, is filled by the others, and counts as the old one did.
func TestG10EmptyDirectory(t *testing.T) {
	testenv.SoakOnly(t)
	s := begin(t)
	victim := s.Cluster.Leader(0, actor.Timeout)
	others := s.Cluster.Others(victim)
	b := backlog(s, others[0], others[1])
	before := replicaID(t, victim)
	victim.Kill()
	b.shop.More(100)
	b.empty(victim, before)
	s.Step("node %s is a new replica", victim.Name)
	b.shop.More(100)
	b.end(victim, others[1])
}
