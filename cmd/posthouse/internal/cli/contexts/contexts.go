// Package contexts implements the commands that edit and show the saved contexts. Package target reads and writes the contexts
// file.
package contexts

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/command"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/exit"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/output"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/target"
)

// Commands returns the context command.
func Commands(env *command.Env) []*cobra.Command {
	return []*cobra.Command{newContext(env)}
}

// contextView is the printed form of a context, which omits the secrets.
type contextView struct {
	Name    string `json:"name"`
	Current bool   `json:"current"`
	target.Settings
	HasPassword bool `json:"hasPassword"`
	HasToken    bool `json:"hasToken"`
}

func viewContext(name, current string, s target.Settings) contextView {
	return contextView{name, name == current, s, s.Password != "", s.HasToken()}
}

// login describes the context's credentials.
func (v contextView) login() string {
	var parts []string
	if v.HasPassword {
		parts = append(parts, "password")
	}
	if v.HasToken {
		parts = append(parts, "token")
	}
	if v.Cert != "" {
		parts = append(parts, "certificate")
	}
	return strings.Join(parts, ", ")
}

func newContext(env *command.Env) *cobra.Command {
	return command.Group(&cobra.Command{
		Use:     "context",
		Aliases: []string{"contexts", "ctx"},
		Short:   "Save and select connection settings",
		Long: `A context stores the addresses of a cluster, its CA and a login. Commands use the current context, or the context that
--context or $POSTHOUSE_CONTEXT names. Flags override a context. Environment variables also override a context, unless you
pass --context.

--url and --api accept a comma-separated list of nodes, and a command uses the first node that is ready. A command never
retries a change at another node. If the node fails during a change, check whether the change took effect.

You can pass --url or --api to reach another node of the same cluster. The context's login is sent to that node only if the
connection uses TLS and the context's CA has signed the node's certificate.

Contexts are stored in $POSTHOUSE_CONTEXTS, by default posthouse/contexts.yaml in your configuration directory (~/.config on Linux).
Only you can read the file, but the passwords and tokens in it are not encrypted.`,
		Example: `  posthouse context add prod --url amqps://10.0.0.1 --api https://10.0.0.1:8672 --tls-ca ca.crt --user alice
  posthouse context use prod
  posthouse cluster status --context staging`,
	}, newContextAdd(env), newContextSet(env), newContextUse(env), newContextList(env), newContextShow(env), newContextRemove(env))
}

func newContextAdd(env *command.Env) *cobra.Command {
	var use, force, passwordStdin bool
	cmd := &cobra.Command{
		Use:   "add NAME",
		Short: "Save connection settings as a context",
		Long: `Save --url, --api, --tls-ca, --tls-cert, --tls-key, --user and --allow-plaintext as a context, with the password or token
from --password-file or --token-file. The only environment variable that is saved is $POSTHOUSE_PASSWORD if you pass --user,
or $POSTHOUSE_TOKEN if you do not. PEM files, and a file that contains an issuer's token, are not copied, so do not move or
delete them.

If you pass --user without a password in a terminal, the command prompts for the password. If the context has no saved
password, each later command prompts for it.`,
		Example: `  posthouse context add prod --url amqps://10.0.0.1 --api https://10.0.0.1:8672 --tls-ca ca.crt --user alice --use
  posthouse context add ci --api https://10.0.0.1:8672 --tls-ca ca.crt --token-file ci.token
  posthouse context add local --url amqp://127.0.0.1 --api http://127.0.0.1:8672`,
		Args: cobra.ExactArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			name := args[0]
			if err := command.CheckName("context", name); err != nil {
				return err
			}
			file, err := target.LoadContexts()
			if err != nil {
				return err
			}
			if _, exists := file.Contexts[name]; exists && !force {
				return fmt.Errorf("the context %s exists; pass --force to replace it", name)
			}
			s, err := env.Server.Read()
			if err != nil {
				return err
			}
			if err := s.Normalize(); err != nil {
				return err
			}
			if err := s.ReadSecrets(cmd, passwordStdin); err != nil {
				return err
			}
			file.Put(name, *s)
			if use {
				file.Current = name
			}
			if err := file.Save(); err != nil {
				return err
			}
			next := fmt.Sprintf("`posthouse context use %s` selects it", name)
			if file.Current == name {
				next = "it is the current context"
				target.NoteOverrides(cmd.ErrOrStderr())
			}
			return env.Out.Printf(viewContext(name, file.Current, *s), "added context %s; %s\n", name, next)
		},
	}
	cmd.Flags().BoolVar(&use, "use", false, "make it the current context")
	cmd.Flags().BoolVar(&force, "force", false, "replace an existing context")
	cmd.Flags().BoolVar(&passwordStdin, "password-stdin", false, "read the password from standard input")
	return cmd
}

func newContextSet(env *command.Env) *cobra.Command {
	return &cobra.Command{
		Use:   "set NAME",
		Short: "Change a context's addresses, CA or password",
		Long: `Change the settings of a context that you pass with --url, --api, --tls-ca or --password-file, and leave the other settings
unchanged. To change anything else, use "posthouse context add --force".`,
		Example: "  posthouse context set prod --api 10.0.0.1:8672,10.0.0.2:8672\n  posthouse context set prod --password-file new.password",
		Args:    cobra.ExactArgs(1),
		RunE: func(_ *cobra.Command, args []string) error {
			name := args[0]
			flags, err := env.Server.Read()
			if err != nil {
				return err
			}
			if *flags == (target.Settings{}) || *flags != (target.Settings{URL: flags.URL, API: flags.API, CA: flags.CA, Password: flags.Password}) {
				return exit.Usagef("pass one or more of --url, --api, --tls-ca and --password-file, and no other settings")
			}
			file, err := target.LoadContexts()
			if err != nil {
				return err
			}
			s, err := file.Get(name)
			if err != nil {
				return err
			}
			if flags.Password != "" && s.User == "" {
				return exit.Usagef("--password-file: the context %s has no user; replace it with `posthouse context add --force`", name)
			}
			s.URL, s.API, s.CA = cmp.Or(flags.URL, s.URL), cmp.Or(flags.API, s.API), cmp.Or(flags.CA, s.CA)
			s.Password = cmp.Or(flags.Password, s.Password)
			if err := s.Normalize(); err != nil {
				return err
			}
			file.Put(name, s)
			if err := file.Save(); err != nil {
				return err
			}
			return env.Out.Printf(viewContext(name, file.Current, s), "changed context %s\n", name)
		},
	}
}

func newContextUse(env *command.Env) *cobra.Command {
	none := false
	cmd := &cobra.Command{
		Use:     "use NAME",
		Aliases: []string{"select"},
		Short:   "Select the current context",
		Example: "  posthouse context use prod\n  posthouse context use --none   # back to the node on this machine",
		Args:    cobra.MaximumNArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			if none == (len(args) == 1) {
				return exit.Usagef("pass either NAME or --none")
			}
			file, err := target.LoadContexts()
			if err != nil {
				return err
			}
			file.Current = ""
			if !none {
				if _, err := file.Get(args[0]); err != nil {
					return err
				}
				file.Current = args[0]
				target.NoteOverrides(cmd.ErrOrStderr())
			}
			if err := file.Save(); err != nil {
				return err
			}
			return env.Out.Printf(map[string]string{"current": file.Current}, "current context: %s\n", cmp.Or(file.Current, "none"))
		},
	}
	cmd.Flags().BoolVar(&none, "none", false, "select no context")
	return cmd
}

func newContextList(env *command.Env) *cobra.Command {
	return &cobra.Command{
		Use:     "ls",
		Aliases: []string{"list"},
		Short:   "List the contexts",
		Example: "  posthouse context ls",
		Args:    cobra.NoArgs,
		RunE: command.RunAndPrint(env, func(context.Context, []string) ([]contextView, error) {
			file, err := target.LoadContexts()
			if err != nil {
				return nil, err
			}
			all := []contextView{}
			for _, name := range slices.Sorted(maps.Keys(file.Contexts)) {
				all = append(all, viewContext(name, env.Server.SelectedContext(file), file.Contexts[name]))
			}
			return all, nil
		}, func(w io.Writer, all []contextView) {
			t := output.NewTable(w, "CURRENT", "NAME", "URL", "API", "USER", "LOGIN")
			for _, v := range all {
				current := " "
				if v.Current {
					current = "*"
				}
				t.Row(current, v.Name, v.URL, v.API, v.User, v.login())
			}
			t.Flush()
		}),
	}
}

func newContextShow(env *command.Env) *cobra.Command {
	return &cobra.Command{
		Use:     "show [NAME]",
		Short:   "Show a context, without its secrets",
		Example: "  posthouse context show   # the current context\n  posthouse context show prod --output json",
		Args:    cobra.MaximumNArgs(1),
		RunE: command.RunAndPrint(env, func(_ context.Context, args []string) (contextView, error) {
			file, err := target.LoadContexts()
			if err != nil {
				return contextView{}, err
			}
			current := env.Server.SelectedContext(file)
			name := append(args, current)[0]
			if name == "" {
				return contextView{}, errors.New("there is no current context; `posthouse context use NAME` selects one")
			}
			s, err := file.Get(name)
			return viewContext(name, current, s), err
		}, func(w io.Writer, v contextView) {
			t := output.NewTable(w, "context", v.Name)
			t.Row("url", v.URL)
			t.Row("api", v.API)
			t.Row("tls-ca", v.CA)
			if v.Cert != "" {
				t.Row("tls-cert", v.Cert)
				t.Row("tls-key", v.Key)
			}
			t.Row("user", v.User)
			t.Row("login", v.login())
			if v.AllowPlaintext {
				t.Row("allow-plaintext", true)
			}
			t.Flush()
		}),
	}
}

func newContextRemove(env *command.Env) *cobra.Command {
	var confirm *command.Confirmation
	cmd := &cobra.Command{
		Use:     "rm NAME",
		Aliases: []string{"remove", "delete"},
		Short:   "Remove a context",
		Long:    "Remove a context. If it holds a password or token, which may be the only copy, you are asked to confirm.",
		Example: "  posthouse context rm staging",
		Args:    cobra.ExactArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			file, err := target.LoadContexts()
			if err != nil {
				return err
			}
			name := args[0]
			s, err := file.Get(name)
			if err != nil {
				return err
			}
			if ok, err := confirm.Proceed(func() (command.Preview, error) {
				if s.Password == "" && s.Token == "" {
					return env.PreviewLosses(), nil // No confirmation is needed, because a context without a secret is easy to add again.
				}
				return env.PreviewLosses("removes the context " + name + " with its password or token"), nil
			}); !ok {
				return err
			}
			delete(file.Contexts, name)
			if file.Current == name {
				file.Current = ""
			}
			if err := file.Save(); err != nil {
				return err
			}
			return env.Out.Printf(viewContext(name, file.Current, s), "removed context %s\n", name)
		},
	}
	confirm = command.NewConfirmation(cmd)
	return cmd
}
