package compat

import (
	"fmt"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/posthouse/posthouse/storage/protocol"
	"github.com/posthouse/posthouse/test/harness/testenv"
)

func TestRemovedNamesHaveAnUpgradeStep(t *testing.T) {
	version, released := newestRelease(t)
	changes, _, found := strings.Cut(readFile(t, testenv.Root(), "CHANGELOG.md"), "\n## "+version)
	if !found {
		t.Fatalf("CHANGELOG.md has no section for %s", version)
	}
	for _, name := range removedSilently(released, currentNames(t), changes) {
		t.Errorf("%q of %s is gone; restore it, or give its upgrade step in CHANGELOG.md, with `%s` in backquotes",
			name, version, withoutKind(name))
	}
}

func TestG12BuildSpeaksAProtocolOfTheNewestRelease(t *testing.T) {
	version, released := newestRelease(t)
	if oldest := protocol.Supported().Min; !slices.Contains(released, fmt.Sprint("protocol ", oldest)) {
		t.Errorf("the oldest protocol version of this build is %d; it must be the newest one of %s", oldest, version)
	}
}

func TestUpgradeStepCoversOnlyWhatItNames(t *testing.T) {
	released := []string{
		"metric kept", "metric old", "metric old{label}", "metric older", "setting silent",
		"command posthouse old", "command posthouse old --flag", "command posthouse kept --flag", "go Options.Old string",
	}
	const changes = "Replace `old`, `posthouse old` and `Options.Old`. `posthouse kept` is faster, and no longer silent."
	current := []string{"metric kept", "command posthouse kept"}
	want := []string{"metric older", "setting silent", "command posthouse kept --flag"}
	if got := removedSilently(released, current, changes); !slices.Equal(got, want) {
		t.Errorf("got %q, want %q", got, want)
	}
}

// removedSilently returns the released names that are gone, and that the changes do not mention in backquotes.
// To mention a removed name also covers its subcommands, flags, parameters, labels or Go type.
func removedSilently(released, current []string, changes string) (names []string) {
	var steps []string
	for _, m := range regexp.MustCompile("`([^`]+)`").FindAllStringSubmatch(changes, -1) {
		steps = append(steps, m[1])
	}
	for _, name := range released {
		if slices.Contains(current, name) || strings.HasPrefix(name, "protocol ") {
			continue
		}
		kind, spelling, _ := strings.Cut(name, " ")
		covers := func(step string) bool {
			isPart := strings.HasPrefix(spelling, step+" ") || strings.HasPrefix(spelling, step+"{")
			return step == spelling || (isPart && !slices.Contains(current, kind+" "+step))
		}
		if !slices.ContainsFunc(steps, covers) {
			names = append(names, name)
		}
	}
	return names
}

func withoutKind(name string) string {
	_, spelling, _ := strings.Cut(name, " ")
	return spelling
}

// newestRelease returns the version of the newest release in testdata, such as 0.1.0, and its names.
func newestRelease(t *testing.T) (version string, names []string) {
	dirs, err := filepath.Glob("testdata/v*")
	noError(t, err)
	dir := slices.MaxFunc(dirs, func(a, b string) int { return slices.Compare(releaseNumber(t, a), releaseNumber(t, b)) })
	return strings.TrimPrefix(filepath.Base(dir), "v"), strings.Split(strings.TrimSpace(readFile(t, dir, namesFile)), "\n")
}

func releaseNumber(t *testing.T, dir string) []int {
	var major, minor int
	_, err := fmt.Sscanf(filepath.Base(dir), "v%d.%d.0", &major, &minor)
	noError(t, err)
	return []int{major, minor}
}
