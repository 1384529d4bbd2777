package cluster

import (
	"bytes"
	"fmt"
	"net/url"
	"os"
	"os/exec"
	"slices"
	"strings"
)

// Command runs the CLI against this node and returns its standard output. With Options.CA, admin commands log in as
// AdminUser. The error includes the standard error, and wraps an *exec.ExitError.
func (n *Node) Command(args ...string) (string, error) { return output(n.Cmd(args...)) }

// Apply runs `posthouse apply` with the text of a manifest.
func (n *Node) Apply(manifest string, flags ...string) (string, error) {
	return n.Configure(manifest, append([]string{"apply", "-f", "-"}, flags...)...)
}

// Configure is Command with a standard input, for apply and delete. It repeats the command if that has conflicted with the
// change of a parallel test.
func (n *Node) Configure(input string, args ...string) (string, error) {
	for {
		cmd := n.Cmd(args...)
		cmd.Stdin = strings.NewReader(input)
		if out, err := output(cmd); err == nil || !strings.Contains(err.Error(), "another request has changed") {
			return out, err
		}
	}
}

// Cmd returns the process that Command would run, for a test that needs its streams or signals it.
func (n *Node) Cmd(args ...string) *exec.Cmd {
	cmd := exec.Command(n.binary, args...)
	cmd.Env = append(os.Environ(), "POSTHOUSE_API=http://"+n.Admin, "POSTHOUSE_URL=amqp://"+n.AMQP)
	if n.ca != "" {
		api := url.URL{Scheme: "https", User: url.UserPassword(AdminUser, AdminPassword), Host: n.Admin}
		cmd.Env = append(cmd.Env, "POSTHOUSE_API="+api.String(), "POSTHOUSE_TLS_CA="+n.ca)
	}
	return cmd
}

// Offline is like Command, for a command that works on the data directory of a stopped node. The command gets the
// node's environment, and --config with its configuration.
func (n *Node) Offline(args ...string) (string, error) { return output(n.OfflineCmd(args...)) }

// OfflineCmd returns the process that Offline would run.
func (n *Node) OfflineCmd(args ...string) *exec.Cmd {
	cmd := exec.Command(n.binary, slices.Concat(args, []string{"--config", n.config})...)
	cmd.Env = append(os.Environ(), n.env...)
	return cmd
}

func output(cmd *exec.Cmd) (string, error) {
	var out, errOut bytes.Buffer
	cmd.Stdout, cmd.Stderr = &out, &errOut
	if err := cmd.Run(); err != nil {
		return out.String(), fmt.Errorf("posthouse %v: %w: %s", cmd.Args[1:], err, errOut.String())
	}
	return out.String(), nil
}
