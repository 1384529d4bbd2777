package storage_test

import (
	"errors"
	"fmt"
	"syscall"
	"testing"
	"time"

	"github.com/posthouse/posthouse/storage"
	"github.com/posthouse/posthouse/storage/storagetest"
)

// describeVotes formats the generation, term and vote of each group.
func describeVotes(s *storage.Store, groups ...uint32) (all string) {
	for _, g := range groups {
		l := s.Log(g)
		term, vote, _ := l.Vote()
		all += fmt.Sprintf("%d: generation %d term %d vote %d %s\n", g, l.Generation(), l.Term(), term, vote)
	}
	return all
}

// On a completely full disk with no reserve, other writes block. Terms and votes must still succeed and be durable.
func TestVotesDoNotWaitForAFullDisk(t *testing.T) {
	for name, act := range map[string]func(s *storage.Store) error{
		"append":   func(s *storage.Store) error { return s.Log(1).Append(entry(3)) },
		"truncate": func(s *storage.Store) error { return s.Log(1).TruncateFrom(2) },
		"clear":    func(s *storage.Store) error { return s.Log(1).TruncateBefore(3) },
		"flush":    func(s *storage.Store) error { return stateOf(t, s, 1).Flush(t.Context()) },
	} {
		t.Run(name, func(t *testing.T) {
			fs := storagetest.New()
			s := open(t, storagetest.Config(t, fs, "data"))
			must(t, s.Log(1).Append(append(entry(1), entry(2)...)))
			b := stateOf(t, s, 1).NewBatch()
			defer b.Close()
			b.Set([]byte("k"), []byte("v"))
			must(t, b.Commit(1))
			fs.SetFree(0)
			// SetFree is not enough, because deleting obsolete files frees space.
			remove := fs.Inject(storagetest.Fault{
				Classes: []storagetest.Class{storagetest.Segment, storagetest.StateTable}, Op: storagetest.Write, Err: syscall.ENOSPC,
			})
			waiting := started(func() { must(t, act(s)) })
			until(t, "a write is waiting", func() bool { return s.Space().Waiting })
			fs.SetFree(0)
			for g := range uint32(4) { // only group 1 existed before
				await(t, "a term and a vote", started(func() {
					must(t, s.Log(g).SetTerm(5))
					must(t, s.Log(g).SetVote(6, "n1"))
				}))
			}
			if isDone(waiting) {
				t.Fatal("the write did not block")
			}
			want := describeVotes(s, 0, 1, 2, 3)
			crashed := fs.Crash(0, 0)
			remove()
			fs.SetFree(1 << 30)
			await(t, "the blocked write", waiting)
			must(t, s.Close())
			s = open(t, storagetest.Config(t, crashed, "data"))
			defer func() { must(t, s.Close()) }()
			if got := describeVotes(s, 0, 1, 2, 3); got != want {
				t.Errorf("after a power loss:\n%swant:\n%s", got, want)
			}
		})
	}
}

// One intact copy of the votes is enough. Without any, exactly the replicas that have voted are damaged, and they
// rejoin as new members.
func TestLostVotesAreDamage(t *testing.T) {
	flip := func(slots ...int64) func(fs *storagetest.FS) {
		return func(fs *storagetest.FS) {
			for _, slot := range slots {
				fs.FlipBit(t, "data/votes", slot*fs.Size(t, "data/votes")/2+30)
			}
		}
	}
	for name, c := range map[string]struct {
		damage func(fs *storagetest.FS)
		lost   bool
	}{
		"first copy":  {flip(0), false},
		"second copy": {flip(1), false},
		"both copies": {flip(0, 1), true},
		"cut":         {func(fs *storagetest.FS) { fs.Truncate(t, "data/votes", fs.Size(t, "data/votes")/2) }, false},
		"emptied":     {func(fs *storagetest.FS) { fs.Truncate(t, "data/votes", 0) }, true},
		"deleted":     {func(fs *storagetest.FS) { fs.Delete(t, "data/votes") }, true},
	} {
		t.Run(name, func(t *testing.T) {
			fs := storagetest.New()
			s := open(t, storagetest.Config(t, fs, "data"))
			size := fs.Size(t, "data/votes")
			must(t, s.Log(1).SetVote(3, "n1"))
			must(t, s.Log(2).SetTerm(8))
			must(t, s.Log(2).Reseed())
			must(t, s.Log(2).SetVote(4, "n1")) // with no entry
			must(t, s.Log(3).Append(entry(1))) // with no term
			want := describeVotes(s, 1, 2, 3)
			must(t, s.Close())
			c.damage(fs)
			for range 2 {
				s = open(t, storagetest.Config(t, fs, "data"))
				if fs.Size(t, "data/votes") != size {
					t.Errorf("the votes file has only %d bytes", fs.Size(t, "data/votes"))
				}
				var damaged *storage.DamagedError
				for g := uint32(1); g <= 2; g++ {
					if err := s.Log(g).Damage(); errors.As(err, &damaged) != c.lost || (c.lost && damaged.Path != "data/votes") {
						t.Errorf("group %d: %v", g, err)
					}
				}
				must(t, s.Log(3).Damage())
				if got := describeVotes(s, 1, 2, 3); !c.lost && got != want {
					t.Errorf("%swant:\n%s", got, want)
				}
				must(t, s.Close())
			}
			if !c.lost {
				return
			}
			s = open(t, storagetest.Config(t, fs, "data"))
			defer func() { must(t, s.Close()) }()
			for g := uint32(1); g <= 2; g++ {
				if l := s.Log(g); l.Generation() != g-1 || !errors.As(l.SetVote(9, "n2"), new(*storage.DamagedError)) {
					t.Errorf("group %d: wrong generation %d, or a vote was allowed", g, l.Generation())
				}
				must(t, s.Log(g).Reseed())
				if l := s.Log(g); l.Generation() != g {
					t.Errorf("group %d: wrong generation %d after Reseed", g, l.Generation())
				}
				must(t, s.Log(g).SetVote(9, "n2"))
			}
		})
	}
}

// A vote soon reaches both slots, even without a clean Close, and then survives damage to either.
func TestVotesAreMirroredInBackground(t *testing.T) {
	fs := storagetest.New()
	s := open(t, storagetest.Config(t, fs, "data"))
	defer func() { must(t, s.Close()) }()
	must(t, s.Log(1).SetTerm(3))
	must(t, s.Log(1).SetVote(3, "n1"))
	want := describeVotes(s, 1)
	until(t, "either copy is enough", func() bool {
		for slot := range int64(2) {
			killed := fs.Kill()
			killed.FlipBit(t, "data/votes", slot*killed.Size(t, "data/votes")/2+30)
			cfg := storagetest.Config(t, killed, "data")
			cfg.WatermarkInterval = time.Hour
			after := open(t, cfg)
			got := describeVotes(after, 1)
			must(t, after.Close())
			if got != want {
				return false
			}
		}
		return true
	})
}
