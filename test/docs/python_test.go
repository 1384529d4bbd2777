//go:build e2e && external

package docs

import (
	"os/exec"
	"testing"
)

// TestTutorialsRunInPython follows each tutorial with its Python programs. It also follows the first one with one program in
// each language, in both directions.
func TestTutorialsRunInPython(t *testing.T) {
	if err := exec.Command(python, "-c", "import proton").Run(); err != nil {
		t.Skipf("Qpid Proton is not installed (Debian: python3-qpid-proton): %v", err)
	}
	var examples []*example
	for path, text := range markdown(t, "deploy/docs/tutorials") {
		examples = append(examples, newExample(t, path, text, language{"-python", func(string) bool { return true }}))
	}
	const first = "deploy/docs/tutorials/first-message.md"
	for _, inPython := range []string{"publish", "subscribe"} {
		mixed := language{"-python-" + inPython, func(program string) bool { return program == inPython }}
		examples = append(examples, newExample(t, first, read(t, first), mixed))
	}
	runExamples(t, examples)
}
