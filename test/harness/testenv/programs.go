package testenv

import (
	"os"
	"path/filepath"
	"regexp"
	"testing"
)

var (
	// ProgramBlock matches a program that a page shows in full. Its groups are the file name and the source.
	ProgramBlock = regexp.MustCompile("(?ms)`([\\w/]+\\.(?:go|py))`:\n\n```(?:go|python)\n(.*?)^```$")

	programLink = regexp.MustCompile("\\[`([\\w/.]+)`\\]\\((\\.\\./examples/[^)]+)\\)")
)

// Programs returns the source of each program of a manual's page, by the name of the file that the reader saves it as. The
// page either shows the program, or links to it in deploy/docs/examples with that name as the link's text. page is relative
// to Root.
func Programs(t testing.TB, page string) map[string]string {
	t.Helper()
	read := func(path string) string {
		content, err := os.ReadFile(filepath.Join(Root(), path))
		if err != nil {
			t.Fatalf("read the programs of %s: %v", page, err)
		}
		return string(content)
	}
	text := read(page)
	programs := map[string]string{}
	for _, m := range ProgramBlock.FindAllStringSubmatch(text, -1) {
		programs[m[1]] = m[2]
	}
	for _, m := range programLink.FindAllStringSubmatch(text, -1) {
		programs[m[1]] = read(filepath.Join(filepath.Dir(page), m[2]))
	}
	return programs
}
