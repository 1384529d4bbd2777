//go:build e2e && external

package docs

import (
	"os/exec"
	"strings"
	"testing"
)

// TestExamplesRunInPython follows each tutorial and client page with its Python programs. It also follows the first
// tutorial with one program in each language, in both directions.
func TestExamplesRunInPython(t *testing.T) {
	if err := exec.Command(python, "-c", "import proton, uamqp").Run(); err != nil {
		t.Skipf("Qpid Proton or uAMQP is not installed (Debian: python3-qpid-proton, python3-uamqp): %v", err)
	}
	var examples []*example
	for path, text := range pages(t) {
		if strings.HasPrefix(path, "deploy/docs/tutorials/") || onlyPython.MatchString(path) {
			examples = append(examples, newExample(t, path, text, language{"-python", func(string) bool { return true }}))
		}
	}
	const first = "deploy/docs/tutorials/first-message.md"
	for _, inPython := range []string{"publish", "subscribe"} {
		mixed := language{"-python-" + inPython, func(program string) bool { return program == inPython }}
		examples = append(examples, newExample(t, first, read(t, first), mixed))
	}
	runExamples(t, examples)
}
