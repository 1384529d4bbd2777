package cluster

import (
	"os/exec"
	"testing"

	"github.com/posthouse/posthouse/test/harness/testenv"
)

// CLIReference returns the help of every command of [Binary], as the documentation site shows it. Each command has a
// Markdown heading such as "## posthouse queue create".
func CLIReference(t testing.TB) string {
	t.Helper()
	cmd := exec.Command("go", "run", "./test/docs/clihelp", Binary(t))
	cmd.Dir = testenv.Root()
	out, err := cmd.CombinedOutput()
	if err != nil {
		t.Fatalf("%v: %v\n%s", cmd, err, out)
	}
	return string(out)
}
