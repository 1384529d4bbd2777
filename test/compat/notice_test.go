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

// deprecatedMark follows a name that the next release may remove.
const deprecatedMark = " (deprecated)"

// frozenCommitDir has the files of a commit from before the first release; see README.md.
const frozenCommitDir = "v0.0.0"

// Each release is compared with the next one, and the newest with this build.
func TestReleasedNamesGoOnlyAfterNotice(t *testing.T) {
	dirs, err := filepath.Glob("testdata/v*")
	noError(t, err)
	slices.SortFunc(dirs, func(a, b string) int { return slices.Compare(releaseNumber(t, a), releaseNumber(t, b)) })
	next := releaseNames(t)
	for _, dir := range slices.Backward(dirs) {
		released := strings.Split(strings.TrimSpace(readFile(t, dir, namesFile)), "\n")
		required := released
		if filepath.Base(dir) == frozenCommitDir {
			// No release came before 0.1.0 that could have carried a notice.
			required = slices.DeleteFunc(slices.Clone(released), isFieldOrMetric)
		}
		for _, name := range wronglyRemoved(required, next) {
			t.Errorf("%q of %s is gone; restore it, and see \"Changing a name\" in CONTRIBUTING.md", name, filepath.Base(dir))
		}
		next = released
	}
}

func isFieldOrMetric(name string) bool {
	return strings.HasPrefix(name, "field ") || strings.HasPrefix(name, "metric ")
}

func TestNoticeDoesNotAllowRemovingAStableName(t *testing.T) {
	released := []string{"metric kept", "metric ending", "metric sudden", "metric announced (deprecated)", "setting announced (deprecated)"}
	next := []string{"metric kept", "metric ending (deprecated)"}
	if got, want := wronglyRemoved(released, next), []string{"metric sudden", "setting announced"}; !slices.Equal(got, want) {
		t.Errorf("got %q, want %q", got, want)
	}
}

// wronglyRemoved returns the names of a release that the next one must have, and lacks.
func wronglyRemoved(released, next []string) (names []string) {
	for _, line := range released {
		name, deprecated := strings.CutSuffix(line, deprecatedMark)
		kind, _, _ := strings.Cut(name, " ")
		stable := slices.Contains([]string{"amqp", "go", "policy", "setting"}, kind)
		mayGo := deprecated && !stable
		exists := slices.Contains(next, name) || slices.Contains(next, name+deprecatedMark)
		if !exists && !mayGo {
			names = append(names, name)
		}
	}
	return names
}

// releaseNames returns the lines of this build's names.txt. It reads the notices from the page where users read them.
func releaseNames(t *testing.T) []string {
	names := currentNames(t)
	_, notices, found := strings.Cut(readFile(t, testenv.Root(), "deploy/docs/reference/compatibility.md"), "\n## Deprecated\n")
	if !found {
		t.Fatal(`compatibility.md has no section "Deprecated"`)
	}
	deprecated := []string{fmt.Sprint("protocol ", protocol.Version-1)}
	for _, m := range regexp.MustCompile("(?m)^- `([^`]+)`").FindAllStringSubmatch(notices, -1) {
		if !slices.Contains(names, m[1]) {
			t.Errorf("compatibility.md deprecates %q, which does not exist; spell it as names.txt does, or remove the notice", m[1])
		}
		deprecated = append(deprecated, m[1])
	}
	for i, name := range names {
		// A notice also covers the subcommands, flags, parameters or labels of what it names.
		covers := func(notice string) bool {
			return name == notice || strings.HasPrefix(name, notice+" ") || strings.HasPrefix(name, notice+"{")
		}
		if slices.ContainsFunc(deprecated, covers) {
			names[i] += deprecatedMark
		}
	}
	return names
}

func releaseNumber(t *testing.T, dir string) []int {
	var major, minor int
	_, err := fmt.Sscanf(filepath.Base(dir), "v%d.%d.0", &major, &minor)
	noError(t, err)
	return []int{major, minor}
}
