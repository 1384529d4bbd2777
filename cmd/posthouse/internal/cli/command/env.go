package command

import (
	"context"
	"errors"
	"fmt"
	"io"
	"time"

	"github.com/spf13/cobra"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/output"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/target"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// Env holds the state that all subcommands of one root command share: the global flags, and the running command's connection.
// Commands are built before the flags are parsed, so a command may read Env only in RunE.
type Env struct {
	Server  target.Flags   // the flags that select a node and a login
	Out     output.Printer // --output, and the command's standard output
	Timeout time.Duration  // --timeout
	Target  *target.Target // nil unless the command connects to a node; see UseAdminAPI and SelectTarget
	Admin   *admin.Client  // nil unless the command was passed to UseAdminAPI
}

// Offline is the annotation that marks a command that needs no node. UseAdminAPI skips such a command.
const Offline = "offline"

// UseAdminAPI makes the given commands and their subcommands set env.Target and env.Admin before they run. It returns its
// arguments.
func (env *Env) UseAdminAPI(commands ...*cobra.Command) []*cobra.Command {
	for _, cmd := range commands {
		if cmd.HasSubCommands() {
			env.UseAdminAPI(cmd.Commands()...)
		} else if cmd.Annotations[Offline] == "" {
			env.connectFirst(cmd)
		}
	}
	return commands
}

// connectFirst wraps cmd.RunE so that the command first opens the admin API, and explains a refused login.
func (env *Env) connectFirst(cmd *cobra.Command) {
	run := cmd.RunE
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		err := env.openAdmin(cmd)
		loginFailed := errors.Is(err, target.ErrNoUser)
		if err == nil {
			err = run(cmd, args)
			loginFailed = errors.Is(err, admin.ErrUnauthenticated)
			err = env.Target.ExplainAPI(err)
		}
		if loginFailed && env.Server.PasswordFile != "" && cmd.Flags().Lookup("password-stdin") != nil {
			return fmt.Errorf("%w; --password-file is for your own login, so pass the new password with --password-stdin < FILE", err)
		}
		return err
	}
}

func (env *Env) openAdmin(cmd *cobra.Command) error {
	if err := env.Server.CheckUserFilter(cmd); err != nil {
		return err
	}
	if err := env.SelectTarget(cmd, target.AdminAPI); err != nil {
		return err
	}
	env.Admin = env.Target.OpenAdmin(cmd.Context(), env.Timeout)
	return nil
}

// SelectTarget sets env.Target. It may prompt for a password, so call it before starting a timeout.
func (env *Env) SelectTarget(cmd *cobra.Command, p *target.Protocol) (err error) {
	env.Target, err = env.Server.Select(cmd, p)
	return err
}

// RunAndPrint returns the RunE of a command that prints the result of run.
func RunAndPrint[T any](env *Env, run func(ctx context.Context, args []string) (T, error),
	printText func(io.Writer, T)) func(*cobra.Command, []string) error {
	return func(cmd *cobra.Command, args []string) error {
		v, err := run(cmd.Context(), args)
		if err != nil {
			return err
		}
		return output.Print(env.Out, v, printText)
	}
}
