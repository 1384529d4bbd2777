package testenv

import (
	"os"
	"path/filepath"
	"strings"
	"testing"
)

// UpdateEnv makes Golden rewrite its files when it is set to 1.
const UpdateEnv = "POSTHOUSE_TEST_UPDATE"

// Golden checks that a generated file has the content want. The path is relative to the module's root.
func Golden(t testing.TB, path, want string) {
	t.Helper()
	file := filepath.Join(Root(), path)
	if os.Getenv(UpdateEnv) == "1" {
		if err := os.WriteFile(file, []byte(want), 0o644); err != nil {
			t.Fatal(err)
		}
		return
	}
	got, err := os.ReadFile(file)
	if err != nil {
		t.Fatal(err)
	}
	if string(got) == want {
		return
	}
	gotLines, wantLines := strings.Split(string(got)+"\n(end)", "\n"), strings.Split(want+"\n(end)", "\n")
	i := 0
	for gotLines[i] == wantLines[i] {
		i++
	}
	t.Errorf("%s is out of date; run \"make docs\"\nline %d is: %s\nwant: %s", path, i+1, gotLines[i], wantLines[i])
}
