package backup

import (
	"cmp"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/posthouse/posthouse/waypoint/backup"
)

func writeHeader(formation string, created time.Time) func(io.Writer) error {
	return func(w io.Writer) error {
		h := backup.Header{Cluster: "posthouse", Created: created}
		h.Formation.ID = formation
		_, err := backup.NewWriter(w, h)
		return err
	}
}

func TestBackupsOfAnotherClusterAreNeitherDeletedNorChosen(t *testing.T) {
	dir := directory(t.TempDir())
	var log strings.Builder
	for _, formation := range []string{"lost", "lost", "empty", "empty", "empty"} {
		keep := map[string]int{"lost": 2, "empty": 1}[formation]
		if err := dir.add(time.Now(), formation, keep, &log, writeHeader(formation, time.Now())); err != nil {
			t.Fatal(err)
		}
	}
	_, err := dir.newest(io.Discard, true)
	if text := fmt.Sprint(err); strings.Count(text, "formation lost") != 2 || strings.Count(text, "formation empty") != 1 {
		t.Errorf("got %v, want a refusal that lists both backups of the lost cluster, and one of the other", err)
	}
	if !strings.Contains(log.String(), "another cluster") {
		t.Errorf("the warnings are %q", log.String())
	}
}

func TestTheLastBackupIsTheNewestWhateverTheClock(t *testing.T) {
	dir := directory(t.TempDir())
	for _, year := range []int{2027, 2099, 2028, 1970} {
		now := time.Date(year, 1, 1, 3, 0, 0, 0, time.UTC)
		if err := dir.add(now, "one", 2, io.Discard, writeHeader("one", now)); err != nil {
			t.Fatal(err)
		}
		path, err := dir.newest(io.Discard, true)
		if got, _ := readHeader(path); !got.Created.Equal(now) {
			t.Errorf("after the backup of %d, the newest is that of %q: %v", year, got.Created, err)
		}
	}
}

func TestDirectoryKeepsTheNewestBackups(t *testing.T) {
	dir := t.TempDir()
	for _, name := range []string{"monday.backup", ".posthouse-20270101T000000Z.backup.123.partial"} {
		if err := os.WriteFile(filepath.Join(dir, name), nil, 0o600); err != nil {
			t.Fatal(err)
		}
	}
	if path, err := directory(dir).newest(io.Discard, true); err == nil {
		t.Errorf("a directory without a series has the newest backup %s", path)
	}
	date := func(day int) time.Time { return time.Date(2027, 1, day, 3, 0, 0, 0, time.UTC) }
	for _, step := range []struct {
		day     int
		keep    int
		failure error
		want    []int
	}{
		{day: 2, want: []int{2}},
		{day: 3, want: []int{2, 3}},
		{day: 4, failure: io.ErrUnexpectedEOF, want: []int{2, 3}},
		{day: 5, want: []int{3, 5}},
		{day: 6, keep: 1, failure: io.ErrShortWrite, want: []int{5}}, // a lower keep makes room on a full volume
	} {
		err := directory(dir).add(date(step.day), "one", cmp.Or(step.keep, 2), io.Discard, func(w io.Writer) error {
			return cmp.Or(step.failure, writeHeader("one", date(step.day))(w))
		})
		if !errors.Is(err, step.failure) {
			t.Fatalf("day %d: got %v, want %v", step.day, err, step.failure)
		}
		want := []string{filepath.Join(dir, "monday.backup")}
		for _, day := range step.want {
			want = append(want, filepath.Join(dir, date(day).Format(nameLayout)))
		}
		if got, _ := filepath.Glob(filepath.Join(dir, "*")); !slices.Equal(got, want) {
			t.Errorf("day %d: the files are %v, want %v", step.day, got, want)
		}
		if got, err := directory(dir).newest(io.Discard, true); got != want[len(want)-1] {
			t.Errorf("day %d: the newest is %q: %v", step.day, got, err)
		}
	}
}
