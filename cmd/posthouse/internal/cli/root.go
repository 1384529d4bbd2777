// Package cli implements the posthouse commands. It talks to nodes as any client does, over AMQP and the admin API. The
// commands that start nodes, serve and demo, are defined elsewhere and passed to New.
package cli

import (
	"context"
	"errors"
	"fmt"
	"io"
	"strings"
	"time"
	"unicode/utf8"

	"github.com/spf13/cobra"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/human"
	"github.com/posthouse/posthouse/router/model"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// Exit codes.
const (
	ExitFailed = 1  // the command failed
	ExitUsage  = 2  // the command line is invalid
	ExitUnsent = 3  // pub: some messages were not accepted
	ExitFatal  = 4  // serve: the disk has failed or its data is damaged
	ExitNewer  = 65 // serve: the data or the cluster needs a newer version; EX_DATAERR in sysexits.h
	ExitConfig = 78 // serve: the configuration is invalid; EX_CONFIG in sysexits.h
)

// exitError is an error with an exit code. Main does not print it if its text is empty.
type exitError struct {
	code int
	err  error
}

func (e *exitError) Error() string { return e.err.Error() }
func (e *exitError) Unwrap() error { return e.err }

// Exit wraps err so that Main returns code.
func Exit(code int, err error) error { return &exitError{code, err} }

func usage(format string, args ...any) error {
	return &exitError{ExitUsage, fmt.Errorf(format, args...)}
}

// atLeast returns a usage error if a flag's value is below minimum.
func atLeast[T int | int32 | time.Duration](flag string, value, minimum T) error {
	switch {
	case value >= minimum:
		return nil
	case minimum == 0:
		return usage("--%s: must not be negative, got %v", flag, value)
	}
	return usage("--%s: must be at least %v, got %v", flag, minimum, value)
}

// common holds the global flags and the admin client.
type common struct {
	server  serverFlags
	output  string
	timeout time.Duration
	frames  frameTracer
	stdout  io.Writer
	target  *target       // set for commands that connect to a node
	admin   *admin.Client // set for commands that use the admin API

	rawMessages bool // dial receives messages undecoded; see rawMessageConn
}

// New returns the root command, with serve, demo and more as additional subcommands.
func New(serve, demo *cobra.Command, more ...*cobra.Command) *cobra.Command {
	c := &common{}
	root := &cobra.Command{
		Use:   "posthouse",
		Short: "A network of AMQP 1.0 routers with a replicated store",
		Long: `Posthouse routes AMQP 1.0 messages directly from publishers to subscribers. It stores the messages of queues and
durable subscriptions on a three-node cluster until they are acknowledged.`,
		Example: `  posthouse demo                           # start three nodes, kill one, lose nothing
  posthouse serve                          # start one node
  posthouse sub orders --durable billing   # subscribe durably
  posthouse pub orders 'order 4711'        # publish`,
		SilenceUsage:  true,
		SilenceErrors: true,
		RunE:          onlyHelp,
		Version:       Version,
	}
	root.SetVersionTemplate(versionLine() + "\n")
	flags := root.PersistentFlags()
	c.server.add(flags)
	flags.StringVarP(&c.output, "output", "o", "text", "output format: text or json")
	c.timeout = 30 * time.Second
	flags.Var((*durationFlag)(&c.timeout), "timeout", "how long to wait for a response")
	root.PersistentPreRunE = func(cmd *cobra.Command, _ []string) error {
		c.stdout = cmd.OutOrStdout()
		for _, arg := range append(cmd.Flags().Args(), flagValues(cmd, "owner", "selector", "as")...) {
			if !utf8.ValidString(arg) && cmd.Name() != "pub" { // a body may be binary
				return usage("%q is not valid UTF-8", arg)
			}
		}
		// An empty value is usually an unset shell variable. Treating it as an absent flag would widen the command.
		for _, name := range []string{"api", "as", "context", "durable", "idle", "overflow", "owner", "password-file",
			"subscription", "to", "token-file", "until", "url", "user"} {
			if f := cmd.Flags().Lookup(name); f != nil && f.Changed && f.Value.String() == "" {
				return usage("--%s: the value is empty; give one, or omit the flag", name)
			}
		}
		if err := c.server.check(); err != nil {
			return err
		}
		if c.output == "table" {
			c.output = "text"
		}
		if c.output != "text" && c.output != "json" && (c.output != "yaml" || cmd.Annotations[hasYAML] == "") {
			return usage("--output: %q is neither text nor json", c.output)
		}
		return nil
	}
	root.SetFlagErrorFunc(func(cmd *cobra.Command, err error) error {
		return usage("%w; `%s --help` lists the flags", err, cmd.CommandPath())
	})
	root.AddCommand(serve, demo, newPub(c), newSub(c), newCert(c), newContext(c), newVersion(c))
	for _, cmd := range []*cobra.Command{
		newSubscription(c), newQueue(c), newConnection(c), newLink(c), newCluster(c), newNetwork(c), newTrace(c), newTop(c), newPolicy(c),
		newDeadLetters(c), newWhoAmI(c), newUser(c), newRole(c), newToken(c), newRouter(c), newBroker(c), newBackup(c),
	} {
		c.useAdminAPI(cmd)
		root.AddCommand(cmd)
	}
	root.AddCommand(more...)
	explainArgErrors(root)
	return root
}

// explainArgErrors adds the usage line to the argument count errors of cmd and its subcommands.
func explainArgErrors(cmd *cobra.Command) {
	if check := cmd.Args; check != nil {
		cmd.Args = func(cmd *cobra.Command, args []string) error {
			if err := check(cmd, args); err != nil {
				return usage("%w; usage: %s", err, cmd.UseLine())
			}
			return nil
		}
	}
	for _, sub := range cmd.Commands() {
		explainArgErrors(sub)
	}
}

// flagValues returns the values of those named flags that cmd has.
func flagValues(cmd *cobra.Command, names ...string) (values []string) {
	for _, name := range names {
		if f := cmd.Flags().Lookup(name); f != nil {
			values = append(values, f.Value.String())
		}
	}
	return values
}

// durationFlag is a duration flag that also accepts days, as in 7d.
type durationFlag time.Duration

func (d *durationFlag) Type() string { return "duration" }

func (d *durationFlag) String() string {
	if *d == 0 {
		return "0" // so that the help shows no default
	}
	return time.Duration(*d).String()
}

func (d *durationFlag) Set(text string) error {
	v, err := model.ParseDuration(text)
	*d = durationFlag(v)
	return err
}

// hasYAML is the annotation of commands that also accept --output yaml.
const hasYAML = "yaml"

// Group makes cmd a command that only groups subcommands, and returns it.
func Group(cmd *cobra.Command, subcommands ...*cobra.Command) *cobra.Command {
	cmd.RunE = onlyHelp
	cmd.AddCommand(subcommands...)
	return cmd
}

// onlyHelp prints the help, or reports an unknown subcommand.
func onlyHelp(cmd *cobra.Command, args []string) error {
	if len(args) == 0 {
		return cmd.Help()
	}
	cmd.SuggestionsMinimumDistance = 2 // edit distance
	err := usage("unknown command %q for %q; `%s --help` lists them", args[0], cmd.CommandPath(), cmd.CommandPath())
	if near := cmd.SuggestionsFor(args[0]); len(near) > 0 {
		err = usage("unknown command %q for %q; did you mean %s?", args[0], cmd.CommandPath(), near[0])
	}
	return err
}

// Main runs root with args, prints any error to stderr and returns the exit code.
func Main(ctx context.Context, root *cobra.Command, args []string, stderr io.Writer) int {
	args, err := takeHiddenGlobalFlags(root, args)
	if err == nil {
		root.SetArgs(args)
		err = root.ExecuteContext(ctx)
	}
	if err == nil {
		return 0
	}
	code := ExitFailed
	if exit, ok := errors.AsType[*exitError](err); ok {
		code = exit.code
	} else if !errors.Is(err, context.Canceled) && isUsage(err) {
		code = ExitUsage
	}
	if text := errorText(err); text != "" {
		fmt.Fprintln(stderr, "posthouse:", human.EscapeLines(text))
	}
	return code
}

// takeHiddenGlobalFlags sets the global flags that precede the command's name although the command has a flag of the same name,
// and returns the other arguments. Cobra ignores the position of a flag, so `posthouse --url NODE broker add --url BROKER`
// would make the node one of the broker's URLs.
func takeHiddenGlobalFlags(root *cobra.Command, args []string) (rest []string, err error) {
	cmd, _, err := root.Find(args)
	if err != nil {
		return args, nil // Execute reports it
	}
	rest = make([]string, 0, len(args)) // cobra reads os.Args instead of nil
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
			return nil, usage("%s: %q is not a valid value; `posthouse --help` lists the flags", name, value)
		}
		args = args[length:]
	}
	return append(rest, args...), nil
}

// isUsage recognizes cobra's command-line errors by their text, because they have no type.
func isUsage(err error) bool {
	for _, prefix := range []string{"unknown command", "accepts ", "requires ", "required flag", "invalid argument"} {
		if strings.HasPrefix(err.Error(), prefix) {
			return true
		}
	}
	return false
}
