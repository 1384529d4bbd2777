package backup

import (
	"errors"
	"io"
	"os"
	"path/filepath"
	"slices"
	"testing"
	"time"
)

func TestDirectoryDeletesOldBackupsOnlyAfterANewOne(t *testing.T) {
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
		failure error
		want    []int
	}{
		{day: 2, want: []int{2}},
		{day: 3, want: []int{2, 3}},
		{day: 4, failure: io.ErrUnexpectedEOF, want: []int{2, 3}},
		{day: 5, want: []int{3, 5}},
		{day: 1, want: []int{1, 5}}, // the clock has gone back
	} {
		err := directory(dir).add(date(step.day), 2, func(io.Writer) error { return step.failure })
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
