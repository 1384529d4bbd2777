package node

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/posthouse/posthouse/raft"
	"github.com/posthouse/posthouse/router/common/auth"
)

// memberFlags returns the flags of member a in a cluster with the given names.
func memberFlags(names ...string) []string {
	flags := []string{"--insecure", "--node", "a"}
	for _, name := range names {
		flags = append(flags, "--cluster.nodes", fmt.Sprintf("name=%s,raft=%[1]s:1,router=%[1]s:2", name))
	}
	return flags
}

func TestMismatchIsLoggedOncePerChange(t *testing.T) {
	peer := func(name, host string) raft.Peer {
		return raft.Peer{Name: name, Address: host + ":1", Router: host + ":2"}
	}
	a, b := peer("a", "a"), peer("b", "b")
	var log strings.Builder
	m := newMembership(load(t, memberFlags("a", "b")...), nil, slog.New(slog.NewTextHandler(&log, nil)))
	for _, x := range []struct {
		nodes []raft.Peer
		want  string
	}{
		{nil, ""}, // restored from a backup, and waiting for b
		{[]raft.Peer{a, b}, ""},
		{[]raft.Peer{a, b, peer("d", "h")}, "add name=d,raft=h:1,router=h:2 there, or run `posthouse cluster remove d`"},
		{[]raft.Peer{a}, "delete it from cluster.nodes, or run `posthouse cluster add b=HOST`"},
		{[]raft.Peer{a, peer("b", "h")}, "has b at raft=h:1,router=h:2, not at raft=b:1,router=b:2"},
		{[]raft.Peer{peer("a", "h"), b}, "move the node with `posthouse cluster replace a=HOST`"},
		{[]raft.Peer{a, b}, ""},
	} {
		log.Reset()
		m.reportMismatch(raft.Roster{Version: 1, Nodes: x.nodes})
		m.reportMismatch(raft.Roster{Version: 2, Nodes: x.nodes})
		if got := m.mismatch(); !strings.Contains(got, x.want) || (got == "") != (x.want == "") ||
			strings.Count(log.String(), "level=WARN") != min(len(x.want), 1) {
			t.Errorf("%v: got %q, want %q; log: %s", x.nodes, got, x.want, &log)
		}
	}
	if got := describeMismatch(load(t), raft.Roster{Version: 1, Nodes: []raft.Peer{{Name: "posthouse"}}}); got != "" {
		t.Errorf("a single node reports %q", got)
	}
}

// Under a low limit, a cluster that outgrows the reserve takes descriptors from the clients.
func TestG07PoolsGrowWithTheCluster(t *testing.T) {
	cfg := load(t, memberFlags("a", "b", "c")...)
	b, err := planDescriptors(cfg, 1024)
	if err != nil || b.nodes != 5 {
		t.Fatalf("%+v, %v; want a budget for 5 nodes", b, err)
	}
	s := newSocketPools(b, slog.New(slog.DiscardHandler))
	s.reserve(cfg, 7)
	if s.raft.size < 6*raftConnsPerMember(cfg) || s.members.size < 6*routerConnsPerMember || s.clients.size >= b.clients {
		t.Errorf("from %+v to %+v", b, s.budget)
	}
}

func TestWrongNumberOfShardsIsRefused(t *testing.T) {
	dir := t.TempDir()
	t.Run("create", func(t *testing.T) { start(t, "--data", dir, "--cluster.shards", "2") })
	for _, shards := range []string{"1", "3"} {
		n, err := Open(t.Context(), testConfig(t, "--data", dir, "--cluster.shards", shards), "test", slog.New(slog.DiscardHandler),
			func(msg string, err error) { panic(fmt.Sprint(msg, ": ", err)) })
		if err == nil {
			n.Close()
		}
		if !Misconfigured(err) || !strings.Contains(err.Error(), "set cluster.shards to 2") {
			t.Errorf("%s shards: got %v", shards, err)
		}
	}
	start(t, "--data", dir, "--cluster.shards", "2")
}

// A router that has followed a removed member discards its users and addresses, also if it has restarted in between.
func TestG13RouterThatFollowedARemovedMemberDiscardsItsCache(t *testing.T) {
	dir := t.TempDir()
	open := func() (*auth.Guard, *learnedMembers) {
		guard := auth.NewGuard(auth.Config{Node: "r", Members: []string{"a", "c"}})
		l, err := loadMembers(dir, guard, slog.New(slog.DiscardHandler))
		if err != nil {
			t.Fatal(err)
		}
		return guard, l
	}
	cache := filepath.Join(dir, "addresses")
	guard, l := open()
	guard.LearnMembers(auth.Members{Version: 1000, Names: []string{"a", "c"}, Formation: "new", Source: "c"})
	if err := errors.Join(l.save(), os.WriteFile(cache, nil, 0o600)); err != nil {
		t.Fatal(err)
	}
	guard, l = open()
	guard.LearnMembers(auth.Members{Version: 4, Names: []string{"a", "d"}, Removed: []string{"c"}, Formation: "old", Source: "a"})
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	if err := l.run(ctx); !errors.Is(err, ErrReopen) {
		t.Fatalf("got %v, want ErrReopen", err)
	}
	for _, wantCache := range []bool{false, true} {
		guard, _ = open()
		if _, err := os.Stat(cache); (err == nil) != wantCache || guard.Trusts("c") || !guard.Trusts("d") {
			t.Errorf("after a restart: %+v, and the cache: %v", guard.Members(), err)
		}
		if err := os.WriteFile(cache, nil, 0o600); err != nil {
			t.Fatal(err)
		}
	}
}

// After a restart, a router trusts the members that it has learned of, whatever its configuration says.
func TestG13LearnedMembersSurviveARestart(t *testing.T) {
	dir := t.TempDir()
	open := func() (*auth.Guard, *learnedMembers, error) {
		guard := auth.NewGuard(auth.Config{Node: "r", Members: []string{"a", "b"}})
		l, err := loadMembers(dir, guard, slog.New(slog.DiscardHandler))
		return guard, l, err
	}
	guard, l, _ := open()
	guard.LearnMembers(auth.Members{Version: 3, Names: []string{"b", "d"}, Removed: []string{"a"}})
	if err := l.save(); err != nil {
		t.Fatal(err)
	}
	if guard, _, err := open(); err != nil || guard.Trusts("a") || !guard.Trusts("d") {
		t.Errorf("after a restart: %+v, %v", guard.Members(), err)
	}
	if err := os.WriteFile(l.path, []byte("{"), 0o600); err != nil {
		t.Fatal(err)
	}
	if _, _, err := open(); err == nil || !strings.Contains(err.Error(), "is damaged") {
		t.Errorf("damaged file: got %v", err)
	}
}
