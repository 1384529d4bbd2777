package sim

import (
	"bytes"
	"context"
	"errors"
	"io"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/posthouse/posthouse/raft"
	"github.com/posthouse/posthouse/storage"
	"github.com/posthouse/posthouse/test/harness/testenv"
)

// The groups move from abc to def while a cut is open. It is taken at d, which has none of them yet, and at a.
func TestCutOutlastsMoves(t *testing.T) {
	bubble(t, func(t *testing.T) {
		c, loads := startWithLoads(t, placedOptions("abc", 3))
		var open []raft.Export
		cut := func(name string) {
			ctx, cancel := context.WithTimeout(t.Context(), 20*time.Second)
			defer cancel()
			exports, err := c.Node(name).Raft().Cut(ctx)
			c.must(err)
			open = append(open, exports[0], exports[1], exports[2])
		}
		cut("a")
		c.upEmpty("def")
		c.change(raft.RosterChange{Add: peersOf("def")})
		c.Await("all replicas have moved", func() bool {
			cut("d")
			time.Sleep(500 * time.Millisecond)
			r := c.latestRoster()
			return len(r.Moving)+len(r.Planned) == 0
		})
		awaitMore(loads, 10)
		for _, e := range open {
			if _, _, err := e.Chunk(0); err != nil {
				t.Errorf("a move has ended an export on %s: %v", e.Node(), err)
			}
			c.must(e.Close())
		}
		c.awaitMembers("abcdef") // the old replicas are discarded now
	})
}

// slowWriter takes a while for each write.
type slowWriter struct {
	io.Writer
	delay time.Duration
}

func (w slowWriter) Write(b []byte) (int, error) {
	time.Sleep(w.delay)
	return w.Writer.Write(b)
}

func TestBackupReadsShardsFromOtherMembers(t *testing.T) {
	bubble(t, func(t *testing.T) {
		const idle = 3 * time.Second
		c := Start(t, Options{Nodes: letters("abcde"), Waypoint: true, Replicas: 3,
			Store: func(_ string, sc *storage.Config) { sc.ExportIdle = idle }})
		var holders []string
		var caller string
		c.Await("a member lacks shard 3", func() bool {
			holders = slices.DeleteFunc(c.Names(), func(name string) bool { return !c.Node(name).running(3) })
			return len(holders) == 3
		})
		for _, name := range c.Names() {
			if !slices.Contains(holders, name) {
				caller = name
			}
		}
		send := func(delay time.Duration, meanwhile func()) error {
			b, err := c.Node(caller).Admin().Backup(t.Context(), "test")
			if err != nil {
				return err
			}
			meanwhile()
			return b.Send(t.Context(), slowWriter{new(bytes.Buffer), delay})
		}
		wantError := func(err error, text string) {
			t.Helper()
			if err == nil || !strings.Contains(err.Error(), text) {
				t.Errorf("got %v, want an error with %q", err, text)
			}
		}
		if err := send(idle/5, func() {}); err != nil {
			t.Errorf("a slow client has lost its backup: %v", err)
		}

		exports, err := c.Node(caller).Raft().Cut(t.Context())
		c.must(err)
		time.Sleep(idle + time.Second)
		if _, _, err := exports[3].Chunk(0); !errors.Is(err, storage.ErrExportGone) {
			t.Errorf("a caller that has paused still pins the disk of %s: %v", exports[3].Node(), err)
		}
		if testenv.Soak() {
			source := exports[3].Node()
			wantError(send(0, func() { c.Down(source) }), "from node "+source)
			c.Down(holders[(slices.Index(holders, source)+1)%3])
			wantError(send(0, func() {}), "no leader")
		}
	})
}
