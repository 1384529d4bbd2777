package journal

import (
	"context"
	"errors"
	"strings"
	"testing"

	"github.com/posthouse/posthouse/raft/internal/membership"
	"github.com/posthouse/posthouse/storage"
	"github.com/posthouse/posthouse/storage/storagetest"
)

// The error for a truncated journal names the path and the remedy, not the reserved group ID.
func TestDamagedJournalNamesThePathAndTheRemedy(t *testing.T) {
	fs := storagetest.New()
	withJournal := func(f func(log *storage.Log)) {
		t.Helper()
		s, err := storage.Open(context.Background(), storagetest.Config(t, fs, "data"))
		if err != nil {
			t.Fatal(err)
		}
		f(s.Log(Group))
		if err := s.Close(); err != nil {
			t.Fatal(err)
		}
	}
	withJournal(func(log *storage.Log) {
		j, err := Open(log)
		if err == nil {
			err = j.Update(func(r *Record) { r.Seen = map[string]membership.Incarnation{"b/1": {Number: 7}} })
		}
		if err != nil {
			t.Fatal(err)
		}
	})
	fs.Delete(t, "data/log")
	withJournal(func(log *storage.Log) {
		_, err := Open(log)
		if !errors.Is(err, storage.ErrCorrupt) {
			t.Fatalf("opening a deleted journal: got %v, want ErrCorrupt", err)
		}
		for _, word := range []string{"data/log is damaged", "membership journal", "start again"} {
			if !strings.Contains(err.Error(), word) {
				t.Errorf("%q is not in %q", word, err)
			}
		}
		if strings.Contains(err.Error(), "4294967295") {
			t.Error(err)
		}
	})
}
