package cli

import (
	"context"
	"errors"
	"fmt"
	"io"
	"time"

	"github.com/spf13/cobra"

	"github.com/posthouse/posthouse/waypoint/admin"
)

// common is what the commands of one root share: the global flags, and the connection of the command that runs.
// Commands are built before the flags are parsed, so they may read it only in RunE.
type common struct {
	server  serverFlags   // the flags that select a node and a login
	out     printer       // --output, and the command's standard output
	timeout time.Duration // --timeout
	target  *target       // nil unless the command connects to a node; see useAdminAPI and selectTarget
	admin   *admin.Client // nil unless the command was passed to useAdminAPI
}

// offline is the annotation of a command that needs no node, although the other commands of its group do.
const offline = "offline"

// useAdminAPI makes the commands, or those under them, set Target and Admin before they run. It returns commands.
func (c *common) useAdminAPI(commands ...*cobra.Command) []*cobra.Command {
	for _, cmd := range commands {
		if cmd.HasSubCommands() {
			c.useAdminAPI(cmd.Commands()...)
		} else if cmd.Annotations[offline] == "" {
			c.connectFirst(cmd)
		}
	}
	return commands
}

// connectFirst makes cmd open the admin API before it runs, and explain refused logins.
func (c *common) connectFirst(cmd *cobra.Command) {
	run := cmd.RunE
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		err := c.openAdmin(cmd)
		loginFailed := errors.Is(err, errNoUser)
		if err == nil {
			err = run(cmd, args)
			loginFailed = errors.Is(err, admin.ErrUnauthenticated)
			err = c.target.explainAPI(err)
		}
		if loginFailed && c.server.passwordFile != "" && cmd.Flags().Lookup("password-stdin") != nil {
			return fmt.Errorf("%w; --password-file is for your own login, so pass the new password with --password-stdin < FILE", err)
		}
		return err
	}
}

// openAdmin sets Target and Admin.
func (c *common) openAdmin(cmd *cobra.Command) error {
	if err := c.server.checkUserFilter(cmd); err != nil {
		return err
	}
	if err := c.selectTarget(cmd, adminProtocol); err != nil {
		return err
	}
	c.admin = c.target.openAdmin(cmd.Context(), c.timeout)
	return nil
}

// selectTarget sets Target. It may prompt for a password, so call it before a timeout starts.
func (c *common) selectTarget(cmd *cobra.Command, p *protocol) (err error) {
	c.target, err = c.server.selectTarget(cmd, p)
	return err
}

// runAndPrint returns the RunE of a command that prints the result of run.
func runAndPrint[T any](c *common, run func(ctx context.Context, args []string) (T, error),
	printText func(io.Writer, T)) func(*cobra.Command, []string) error {
	return func(cmd *cobra.Command, args []string) error {
		v, err := run(cmd.Context(), args)
		if err != nil {
			return err
		}
		return printResult(c.out, v, printText)
	}
}

// sleep waits for d. It returns false if ctx is canceled first.
func sleep(ctx context.Context, d time.Duration) bool {
	select {
	case <-time.After(d):
		return true
	case <-ctx.Done():
		return false
	}
}
