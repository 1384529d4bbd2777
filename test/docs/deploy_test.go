//go:build e2e

package docs

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/posthouse/posthouse/test/harness/cluster"
	"github.com/posthouse/posthouse/waypoint/admin"
)

const deployGuide = "deploy/docs/guides/deploy.md"

// standIns replace the programs with which the guide reaches its hosts. Each host is a directory under $HOSTS.
var standIns = map[string]string{
	"scp": `cp "$1" "$2" "$HOSTS/${3%%:*}/home/${3#*:}"`,
	// A host has its own /etc, and no group for the service.
	"ssh":       `cd "$HOSTS/$1/home"; shift; sh -ec "$(echo "$*" | sed 's| /etc/| ../etc/|g; s| -g posthouse||')"`,
	"sudo":      `"$@"`,
	"systemctl": `test "$*" = 'enable --now posthouse'; touch ../enabled`,
}

// TestDeployGuideWorksOnThreeRealNodes follows the production guide with three real nodes, by the rules of TestExamplesRunAndPrintWhatThePagesShow. It changes only the
// hosts, which become loopback addresses, and the ports.
func TestDeployGuideWorksOnThreeRealNodes(t *testing.T) {
	t.Parallel()
	bin, work, hostsDir := t.TempDir(), t.TempDir(), t.TempDir()
	must(t, os.Symlink(cluster.Binary(t), filepath.Join(bin, "posthouse")))
	for name, script := range standIns {
		// A shell writes the file. If this process did, a concurrent fork could inherit it and make it unexecutable (ETXTBSY).
		must(t, exec.Command("sh", "-ec", `printf '#!/bin/sh -e\n%s\n' "$1" > "$0"; chmod +x "$0"`, filepath.Join(bin, name), script).Run())
	}
	substitutions := []string{
		"cluster init ", fmt.Sprintf("cluster init --port-offset %d ", cluster.PortOffset),
		":5671", fmt.Sprintf(":%d", 5671+cluster.PortOffset),
	}
	var stopped []string
	for _, name := range []string{"10.0.0.1", "10.0.0.2", "10.0.0.3"} {
		host := cluster.LoopbackHost()
		stopped, substitutions = append(stopped, host), append(substitutions, name, host)
		must(t, os.MkdirAll(filepath.Join(hostsDir, host, "home"), 0o700))
		must(t, os.MkdirAll(filepath.Join(hostsDir, host, "etc/posthouse"), 0o700))
	}
	env := append(os.Environ(), "PATH="+bin+":"+os.Getenv("PATH"), "HOSTS="+hostsDir, "POSTHOUSE_MEMORY=1GiB",
		"POSTHOUSE_CONTEXTS="+filepath.Join(t.TempDir(), "contexts.yaml"))

	var nodes []*cluster.Node
	startIfEnabled := func(host string) bool {
		_, err := os.Stat(filepath.Join(hostsDir, host, "enabled"))
		if err == nil {
			nodes = append(nodes, cluster.ServeFile(t, filepath.Join(hostsDir, host, "etc/posthouse/posthouse.yaml"), host))
		}
		return err == nil
	}
	var output []byte
	for _, line := range consoleLines(t, strings.NewReplacer(substitutions...).Replace(read(t, deployGuide))) {
		command, isCommand := strings.CutPrefix(line, "$ ")
		if !isCommand {
			if !regexp.MustCompile("(?m)" + outputPattern(line)).Match(output) {
				t.Fatalf("%q is missing in\n%s", line, output)
			}
			continue
		}
		cmd := exec.CommandContext(t.Context(), "sh", "-ec", command)
		cmd.Dir, cmd.Env = work, env
		var err error
		if output, err = cmd.CombinedOutput(); err != nil {
			t.Fatalf("%s: %v\n%s", command, err, output)
		}
		if len(stopped) > 0 {
			if stopped = slices.DeleteFunc(stopped, startIfEnabled); len(stopped) == 0 {
				awaitNodes(t, nodes)
			}
		}
	}
	if len(stopped) > 0 {
		t.Errorf("the guide does not start the nodes at %v", stopped)
	}
}

// consoleLines returns the lines of a page's console blocks.
func consoleLines(t *testing.T, text string) (lines []string) {
	for _, m := range codeBlock.FindAllStringSubmatch(text, -1) {
		if m[2] == "console" {
			block, _, err := applyComment(commentText(m[1]), m[3])
			must(t, err)
			lines = append(lines, block...)
		}
	}
	return lines
}

func awaitNodes(t *testing.T, nodes []*cluster.Node) {
	t.Helper()
	for _, n := range nodes {
		var err error
		cluster.Eventually(t, time.Minute, func() bool { err = n.Get(admin.PathReady, nil); return err == nil || !n.Running() },
			func() string { return fmt.Sprintf("the node at %s is not ready: %v", n.Name, err) })
		must(t, err)
	}
}

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}
