package backup

import (
	"cmp"
	"errors"
	"io"
	"os"
	"path/filepath"
	"slices"
	"testing"
	"time"
)

func TestTheLastBackupIsTheNewestWhateverTheClock(t *testing.T) {
	dir := directory(t.TempDir())
	for _, year := range []int{2027, 2099, 2028, 1970} {
		now := time.Date(year, 1, 1, 3, 0, 0, 0, time.UTC)
		err := dir.add(now, 2, func(w io.Writer) error {
			_, err := io.WriteString(w, now.String())
			return err
		})
		if err != nil {
			t.Fatal(err)
		}
		path, err := dir.newest(io.Discard)
		if got, _ := os.ReadFile(path); string(got) != now.String() {
			t.Errorf("after the backup of %d, the newest is that of %q: %v", year, got, err)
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
	if path, err := directory(dir).newest(io.Discard); err == nil {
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
		err := directory(dir).add(date(step.day), cmp.Or(step.keep, 2), func(io.Writer) error { return step.failure })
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
		if got, err := directory(dir).newest(io.Discard); got != want[len(want)-1] {
			t.Errorf("day %d: the newest is %q: %v", step.day, got, err)
		}
	}
}
