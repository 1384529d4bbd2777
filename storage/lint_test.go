package storage_test

import (
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/posthouse/posthouse/storage/storagetest"
)

// An iteration that fails looks like one that has finished, so every iterator's error must be checked.
func TestNoIteratorGoesUnchecked(t *testing.T) {
	for _, dir := range []string{".", "storagetest", "internal/disk", "internal/faultfs"} {
		found, err := uncheckedIterators(dir)
		if err != nil {
			t.Fatal(err)
		}
		for _, f := range found {
			t.Error(f)
		}
	}
}

// Fault injection is compiled only with its build tag.
func TestFaultsAreNotInNormalBuilds(t *testing.T) {
	files, err := filepath.Glob("*.go")
	if err != nil {
		t.Fatal(err)
	}
	tagged := 0
	for _, name := range files {
		src, err := os.ReadFile(name)
		if err != nil {
			t.Fatal(err)
		}
		if strings.HasSuffix(name, "_test.go") || !strings.Contains(string(src), "internal/faultfs\"") {
			continue
		}
		if !strings.HasPrefix(string(src), "//go:build posthouse_faults\n") {
			t.Errorf("%s imports faultfs in every build", name)
		}
		tagged++
	}
	if tagged != 1 {
		t.Errorf("%d files import faultfs, want 1", tagged)
	}
}

// storagetest.Points matches the crash points in the source.
func TestCrashPointsAreListed(t *testing.T) {
	files, err := filepath.Glob("*.go")
	if err != nil {
		t.Fatal(err)
	}
	direct := regexp.MustCompile(`(?:disk\.Point\([^"]*|im\.point\()"([a-z][a-z.]+)"`)
	synced := regexp.MustCompile(`l\.updateHard\("([a-z]+)"`)
	var points []string
	for _, name := range files {
		if strings.HasSuffix(name, "_test.go") {
			continue
		}
		src, err := os.ReadFile(name)
		if err != nil {
			t.Fatal(err)
		}
		for _, m := range direct.FindAllSubmatch(src, -1) {
			points = append(points, string(m[1]))
		}
		for _, m := range synced.FindAllSubmatch(src, -1) {
			points = append(points, string(m[1])+".before", string(m[1])+".synced")
		}
	}
	slices.Sort(points)
	points = slices.Compact(points)
	listed := slices.Clone(storagetest.Points)
	slices.Sort(listed)
	if !slices.Equal(points, listed) {
		t.Fatalf("in the code:\n%q\nlisted:\n%q", points, listed)
	}
}
