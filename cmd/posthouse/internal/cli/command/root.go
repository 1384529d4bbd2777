// Package command provides what all commands share: the global flags and the [Env] that holds their values, the help, common flag
// types, and the [Confirmation] of destructive commands. [Assemble] builds a root command, and [Main] runs it.
//
// A root command can be run only once, because the flags and the Env keep their values afterwards.
package command

import (
	"context"
	"io"
	"strings"
	"time"
	"unicode/utf8"

	"github.com/spf13/cobra"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/exit"
)

// Family returns the top-level commands of one package. The commands may keep env, but must not read env until they run.
type Family func(env *Env) []*cobra.Command

// Assemble adds the global flags and the families' commands to root, and returns root. Add any other subcommands before calling
// Assemble.
func Assemble(root *cobra.Command, families ...Family) *cobra.Command {
	env := &Env{}
	root.SilenceUsage = true
	root.SilenceErrors = true // Main prints the errors
	root.RunE = onlyHelp
	root.Args = cobra.ArbitraryArgs // so that onlyHelp, not cobra, reports an unknown command
	root.SetUsageFunc(printUsage)
	flags := root.PersistentFlags()
	env.Server.Add(flags)
	flags.StringVarP(&env.Out.Format, "output", "o", "text", "output format: text or json")
	env.Timeout = 30 * time.Second
	flags.Var((*Duration)(&env.Timeout), "timeout", "how long to wait for a response")
	root.PersistentPreRunE = func(cmd *cobra.Command, _ []string) error {
		env.Out.Stdout = cmd.OutOrStdout()
		return env.checkCommandLine(cmd)
	}
	root.SetFlagErrorFunc(func(cmd *cobra.Command, err error) error {
		if args := cmd.Flags().Args(); cmd.HasSubCommands() && len(args) > 0 {
			// The subcommand is unknown. Report that instead of the flag error, because the flag may be valid for the intended
			// subcommand.
			return unknownCommand(cmd, args[0])
		}
		return exit.Usagef("%w; `%s --help` lists the flags", err, cmd.CommandPath())
	})
	root.AddCommand(newOptionsTopic(flags))
	for _, commands := range families {
		root.AddCommand(commands(env)...)
	}
	explainArgErrors(root)
	useNumberFlags(root)
	return root
}

// checkCommandLine makes the checks that apply to every command, and normalizes --output.
func (env *Env) checkCommandLine(cmd *cobra.Command) error {
	for _, arg := range append(cmd.Flags().Args(), flagValues(cmd, "owner", "selector", "as")...) {
		if !utf8.ValidString(arg) && cmd.Name() != "pub" { // pub's message body may be binary
			return exit.Usagef("%q is not valid UTF-8", arg)
		}
	}
	// Refuse an empty value for these flags. Such a value usually comes from an unset shell variable, and treating the flag as
	// absent could make the command affect more than the user intended.
	for _, name := range []string{"api", "as", "cause", "context", "durable", "idle", "message-id", "overflow", "owner",
		"password-file", "since", "subscription", "to", "token-file", "until", "url", "user"} {
		if f := cmd.Flags().Lookup(name); f != nil && f.Changed && f.Value.String() == "" {
			return exit.Usagef("--%s: the value is empty; give one, or omit the flag", name)
		}
	}
	if err := env.Server.Check(); err != nil {
		return err
	}
	if env.Out.Format == "table" {
		env.Out.Format = "text"
	}
	if env.Out.Format != "text" && env.Out.Format != "json" && (env.Out.Format != "yaml" || cmd.Annotations[AcceptsYAML] == "") {
		return exit.Usagef("--output: %q is neither text nor json", env.Out.Format)
	}
	return nil
}

// AcceptsYAML is the annotation of commands that also accept --output yaml.
const AcceptsYAML = "yaml"

// explainArgErrors adds the usage line to the argument count errors of cmd and its subcommands.
func explainArgErrors(cmd *cobra.Command) {
	if check := cmd.Args; check != nil {
		cmd.Args = func(cmd *cobra.Command, args []string) error {
			if err := check(cmd, args); err != nil {
				return exit.Usagef("%w; usage: %s", err, cmd.UseLine())
			}
			return nil
		}
	}
	for _, sub := range cmd.Commands() {
		explainArgErrors(sub)
	}
}

func flagValues(cmd *cobra.Command, names ...string) (values []string) {
	for _, name := range names {
		if f := cmd.Flags().Lookup(name); f != nil {
			values = append(values, f.Value.String())
		}
	}
	return values
}

// Group makes cmd a command that only groups subcommands, and returns cmd.
func Group(cmd *cobra.Command, subcommands ...*cobra.Command) *cobra.Command {
	cmd.RunE = onlyHelp
	cmd.AddCommand(subcommands...)
	return cmd
}

func onlyHelp(cmd *cobra.Command, args []string) error {
	if len(args) == 0 {
		return cmd.Help()
	}
	return unknownCommand(cmd, args[0])
}

// Main runs root with args, prints any error to stderr and returns the exit code.
func Main(ctx context.Context, root *cobra.Command, args []string, stderr io.Writer) int {
	addCompletionCommand(root)
	args, err := takeHiddenGlobalFlags(root, args)
	if err == nil {
		root.SetArgs(args)
		err = root.ExecuteContext(ctx)
	}
	return exit.Report(stderr, err)
}

// addCompletionCommand adds cobra's completion command to root, and makes an unknown shell an error. By default, cobra would print
// the help and succeed, so a script would save the help as its completion file.
//
// Cobra captures root's output writer when it creates the command. Callers set that writer after Assemble, so Main adds the command.
func addCompletionCommand(root *cobra.Command) {
	root.InitDefaultCompletionCmd()
	if completion, _, err := root.Find([]string{"completion"}); err == nil && completion != root {
		Group(completion).Args = cobra.ArbitraryArgs // so that onlyHelp, not cobra, reports the unknown shell
	}
}

// takeHiddenGlobalFlags makes a flag that precedes the command's name global, even if the command has its own flag of that name.
// It sets such flags itself, and returns the remaining arguments.
//
// For example, --user is the login, but in `connection ls` it is a filter. Cobra ignores a flag's position, so it would treat
// `posthouse --user admin connection ls` as a filter instead of logging in as admin.
func takeHiddenGlobalFlags(root *cobra.Command, args []string) (rest []string, err error) {
	cmd, _, err := root.Find(args)
	if err != nil {
		return args, nil // ExecuteContext reports the error
	}
	rest = make([]string, 0, len(args)) // not nil, or cobra would read os.Args
	for words := strings.Count(cmd.CommandPath(), " "); words > 0 && len(args) > 0; {
		name, value, hasValue := strings.Cut(args[0], "=")
		global := root.PersistentFlags().Lookup(strings.TrimPrefix(name, "--"))
		if shorthand := strings.TrimPrefix(name, "-"); len(name) == 2 && len(shorthand) == 1 {
			global = root.PersistentFlags().ShorthandLookup(shorthand)
		}
		length := 1
		switch {
		case !strings.HasPrefix(name, "-"):
			words--
			global = nil
		case global != nil && global.NoOptDefVal == "" && !hasValue && len(args) > 1:
			value = args[1]
			length = 2
		}
		if global == nil || cmd.LocalNonPersistentFlags().Lookup(global.Name) == nil {
			rest = append(rest, args[:length]...)
		} else if err := root.PersistentFlags().Set(global.Name, value); err != nil || value == "" {
			return nil, exit.Usagef("%s: %q is not a valid value; `posthouse options` lists the flags", name, value)
		}
		args = args[length:]
	}
	return append(rest, args...), nil
}
