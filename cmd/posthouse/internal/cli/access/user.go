package access

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/command"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/exit"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/output"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/target"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/human"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/loss"
	"github.com/posthouse/posthouse/waypoint/admin"
)

const anonymousNote = "note: this node does not require a login, so anonymous clients still have every permission (see auth.required)"

func newWhoAmI(env *command.Env) *cobra.Command {
	type result struct {
		admin.Identity
		API     string `json:"api"`
		Context string `json:"context,omitempty"`
	}
	return &cobra.Command{
		Use:     "whoami",
		Short:   "Show the user and roles of your login",
		Example: "  posthouse whoami\n  posthouse whoami --context prod",
		Args:    cobra.NoArgs,
		RunE: command.RunAndPrint(env, func(ctx context.Context, _ []string) (result, error) {
			identity, err := env.Admin.WhoAmI(ctx)
			return result{identity, env.Admin.URL, cmp.Or(env.Target.Context, env.Target.SecretContext)}, err
		}, func(w io.Writer, r result) {
			t := output.NewTable(w, "user", r.User)
			t.Row("roles", strings.Join(r.Roles, ", "))
			t.Row("api", r.API)
			t.Row("context", r.Context)
			t.Flush()
			if !r.LoginRequired {
				fmt.Fprintln(w, anonymousNote)
			}
		}),
	}
}

func newUser(env *command.Env) *cobra.Command {
	return command.Group(&cobra.Command{
		Use:     "user",
		Aliases: []string{"users"},
		Short:   "Manage users and their passwords",
		Long: `Users are stored in the cluster, and can log in at every member. A user has the permissions of its roles and no others;
see "posthouse role".`,
		Example: `  posthouse role add orders --send 'orders/#' --receive 'orders/#' --create 'orders/#'
  posthouse user add billing --role orders
  posthouse user ls`,
	}, newUserAdd(env), newUserList(env), newUserShow(env), newUserSet(env), newUserPasswd(env),
		newUserCredentials(env), newUserRetirePassword(env), newUserRemove(env))
}

func newUserRemove(env *command.Env) *cobra.Command {
	cmd := &cobra.Command{
		Use:     "rm NAME",
		Aliases: []string{"remove", "delete"},
		Short:   "Remove a user and its tokens",
		Long: `Remove a user and its tokens, and close the user's connections. The user's durable subscriptions remain, and keep storing
messages until you remove them. The last administrator cannot be removed.`,
		Example: "  posthouse user rm billing",
		Args:    cobra.ExactArgs(1),
	}
	confirm := command.NewConfirmation(cmd)
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		action := fmt.Sprintf("removes the user %s and its tokens", args[0])
		if ok, err := confirm.Proceed(func() (command.Preview, error) {
			if _, err := env.Admin.DeleteUser(cmd.Context(), admin.DeleteRequest{Name: args[0], DryRun: true}); err != nil {
				return command.Preview{}, err
			}
			return previewRevocation(cmd.Context(), env, action, loss.Login{User: args[0]})
		}); !ok {
			return err
		}
		u, err := env.Admin.DeleteUser(cmd.Context(), admin.DeleteRequest{Name: args[0]})
		if err != nil {
			return err
		}
		return env.Out.Printf(u, "removed user %s; its durable subscriptions remain, see `posthouse subscription ls`\n", human.Escape(args[0]))
	}
	return cmd
}

// passwordFlags holds the flags with which a command reads a user's new password.
type passwordFlags struct{ stdin, none bool }

func (p *passwordFlags) add(cmd *cobra.Command) {
	cmd.Flags().BoolVar(&p.stdin, "password-stdin", false, "read the new password from standard input")
	cmd.Flags().BoolVar(&p.none, "no-password", false, "the user logs in only with a client certificate or a token")
}

// read returns the new password, which is empty only with --no-password.
func (p *passwordFlags) read(cmd *cobra.Command, user string) (string, error) {
	switch {
	case p.stdin && p.none:
		return "", exit.Usagef("pass only one of --password-stdin and --no-password")
	case p.none:
		return "", nil
	case p.stdin:
		password, err := target.ReadSecret("--password-stdin", output.Stdin(cmd))
		return string(password), err
	case output.Terminal(cmd.InOrStdin()) == nil:
		return "", exit.Usagef("not a terminal; pass --password-stdin or --no-password")
	}
	password, err := output.PromptSecret(cmd, "New password of "+human.Escape(user))
	if err != nil {
		return "", err
	}
	if password == "" {
		return "", errors.New("the password is empty; pass --no-password if that is intended")
	}
	again, err := output.PromptSecret(cmd, "Repeat the password")
	if err == nil && again != password {
		err = errors.New("the passwords differ; nothing was changed")
	}
	return password, err
}

func newUserAdd(env *command.Env) *cobra.Command {
	var roles []string
	var password passwordFlags
	cmd := &cobra.Command{
		Use:     "add NAME",
		Aliases: []string{"create"},
		Short:   "Add a user",
		Long:    "Add a user. In a terminal, the command prompts for the password, which must have at least 8 characters.",
		Example: `  posthouse user add alice --role operator
  posthouse user add billing --role orders --password-stdin < billing.password
  posthouse user add prometheus --role monitor --no-password   # then: posthouse token add prometheus`,
		Args: cobra.ExactArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			// Log in first, so that the operator does not type a password only to see the login fail.
			identity, err := env.Admin.WhoAmI(cmd.Context())
			if err != nil {
				return err
			}
			request := admin.CreateUserRequest{Name: args[0], Roles: roles}
			if request.Password, err = password.read(cmd, args[0]); err != nil {
				return err
			}
			inherited := countSubscriptions(cmd.Context(), env, args[0])
			u, err := env.Admin.CreateUser(cmd.Context(), request)
			if err != nil {
				return err
			}
			if inherited > 0 {
				defer fmt.Fprintf(cmd.ErrOrStderr(), "note: the user now owns the existing durable subscriptions of that name (%d); "+
					"see `posthouse subscription ls --owner %s`\n", inherited, human.Escape(u.Name))
			}
			if !identity.LoginRequired {
				defer fmt.Fprintln(cmd.ErrOrStderr(), anonymousNote)
			}
			return env.Out.Printf(u, "added user %s with %s\n", human.Escape(u.Name), rolesText(u.Roles))
		},
	}
	cmd.Flags().StringSliceVar(&roles, "role", nil, "`ROLE` of the user (repeatable)")
	password.add(cmd)
	return cmd
}

// countSubscriptions returns the number of subscriptions that owner owns, or 0 if the subscriptions cannot be listed quickly.
func countSubscriptions(ctx context.Context, env *command.Env, owner string) int {
	ctx, cancel := context.WithTimeout(ctx, 2*time.Second)
	defer cancel()
	all, _ := env.Admin.Subscriptions(ctx, admin.ListSubscriptionsRequest{})
	return len(slices.DeleteFunc(all, func(s admin.Subscription) bool { return s.Owner != owner }))
}

func rolesText(roles []string) string {
	switch len(roles) {
	case 0:
		return "no roles, and so no permissions"
	case 1:
		return "the role " + human.Escape(roles[0])
	}
	return "the roles " + human.Escape(strings.Join(roles, ", "))
}

func newUserList(env *command.Env) *cobra.Command {
	return &cobra.Command{
		Use:     "ls",
		Aliases: []string{"list"},
		Short:   "List the users",
		Example: "  posthouse user ls",
		Args:    cobra.NoArgs,
		RunE: command.RunAndPrint(env, func(ctx context.Context, _ []string) ([]admin.User, error) { return env.Admin.Users(ctx) },
			func(w io.Writer, all []admin.User) {
				t := output.NewTable(w, "NAME", "ROLES", "PASSWORD", "TOKENS")
				for _, u := range all {
					password := "no"
					if len(u.Passwords) > 1 {
						password = "two"
					} else if u.HasPassword {
						password = "yes"
					}
					t.Row(u.Name, strings.Join(u.Roles, ","), password, u.Tokens)
				}
				t.Flush()
			}),
	}
}

func newUserSet(env *command.Env) *cobra.Command {
	var roles []string
	cmd := &cobra.Command{
		Use:   "set NAME",
		Short: "Replace a user's roles",
		Long:  "Replace all of a user's roles. Links that the new roles do not permit are detached.",
		Example: `  posthouse user set alice --role operator --role orders
  posthouse user set alice --role ''   # no roles`,
		Args: cobra.ExactArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			request := admin.UpdateUserRequest{Name: args[0], Roles: command.Replacement(cmd, "role", roles)}
			if request.Roles == nil {
				return exit.Usagef("nothing to change; pass --role, or use `posthouse user passwd`")
			}
			u, err := env.Admin.UpdateUser(cmd.Context(), request)
			if err != nil {
				return err
			}
			return env.Out.Printf(u, "user %s now has %s\n", human.Escape(u.Name), rolesText(u.Roles))
		},
	}
	cmd.Flags().StringSliceVar(&roles, "role", nil, "`ROLE` of the user (repeatable)")
	return cmd
}

func newUserPasswd(env *command.Env) *cobra.Command {
	var flags passwordFlags
	var keepOld bool
	var confirm *command.Confirmation
	cmd := &cobra.Command{
		Use:   "passwd NAME",
		Short: "Change or remove a user's password",
		Long: `Change or remove a user's password. If open connections logged in with an earlier password, the command asks for
confirmation, and then closes them. Setting the same password again changes nothing. The user's API tokens stay valid.

To rotate a password without disconnecting clients, pass --keep-old, which makes both passwords work. Move the clients to
the new password, check with "posthouse user credentials" that none uses the old password, and then run
"posthouse user retire-password".

If you change your own password, and your login comes from a context that stores the password, the command also updates that
context.`,
		Example: "  posthouse user passwd alice\n  posthouse user passwd billing --keep-old --password-stdin < billing.password",
		Args:    cobra.ExactArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			if keepOld && flags.none {
				return exit.Usagef("pass only one of --keep-old and --no-password")
			}
			password, err := flags.read(cmd, args[0])
			if err != nil {
				return err
			}
			request := admin.UpdateUserRequest{Name: args[0], Password: &password, KeepOldPassword: keepOld}
			if ok, err := confirm.Proceed(previewUserUpdate(cmd.Context(), env, request)); !ok {
				return err
			}
			u, err := env.Admin.UpdateUser(cmd.Context(), request)
			if err != nil {
				return err
			}
			done := "changed the password of " + human.Escape(u.Name)
			if flags.none {
				done = "removed the password of " + human.Escape(u.Name)
			}
			if name := env.Target.SecretContext; name != "" && env.Target.Token == "" && env.Target.User == args[0] {
				if err := target.SavePassword(name, target.Secret(password)); err != nil {
					return fmt.Errorf("%s, but the context %s still has the old one: %w", done, name, err)
				}
				done += ", also in the context " + name
			}
			if len(u.Passwords) > 1 {
				done += "; the old one works until `posthouse user retire-password`"
			}
			if u.Tokens > 0 {
				defer fmt.Fprintf(cmd.ErrOrStderr(), "note: the user's API tokens (%d) stay valid; see `posthouse token ls`\n", u.Tokens)
			}
			return env.Out.Printf(u, "%s\n", done)
		},
	}
	flags.add(cmd)
	cmd.Flags().BoolVar(&keepOld, "keep-old", false, "keep the old password valid until you run \"user retire-password\"")
	confirm = command.NewConfirmation(cmd)
	return cmd
}
