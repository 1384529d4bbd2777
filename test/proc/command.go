package proc

import (
	"bytes"
	"fmt"
	"net/url"
	"os"
	"os/exec"
)

// Command runs the CLI against this node and returns its standard output. With Options.CA, admin commands log in as
// AdminUser.
func (n *Node) Command(args ...string) (string, error) {
	var out, errOut bytes.Buffer
	cmd := exec.Command(n.binary, args...)
	cmd.Env = append(os.Environ(), "POSTHOUSE_API=http://"+n.Admin, "POSTHOUSE_URL=amqp://"+n.AMQP)
	if n.ca != "" {
		api := url.URL{Scheme: "https", User: url.UserPassword(AdminUser, AdminPassword), Host: n.Admin}
		cmd.Env = append(cmd.Env, "POSTHOUSE_API="+api.String(), "POSTHOUSE_TLS_CA="+n.ca)
	}
	cmd.Stdout, cmd.Stderr = &out, &errOut
	if err := cmd.Run(); err != nil {
		return out.String(), fmt.Errorf("posthouse %v: %w: %s", args, err, errOut.String())
	}
	return out.String(), nil
}
