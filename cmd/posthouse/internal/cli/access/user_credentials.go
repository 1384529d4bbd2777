package access

import (
	"context"
	"fmt"
	"io"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/command"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/output"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/human"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/loss"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// credentialList is the output of `user credentials`.
type credentialList struct {
	Credentials []credentialUse     `json:"credentials"`
	Unreachable []admin.Unreachable `json:"unreachable,omitempty"`
}

type credentialUse struct {
	Credential  string `json:"credential"`
	State       string `json:"state,omitempty"` // "current" or "old"; set only for a password
	Connections int    `json:"connections"`
}

func newUserCredentials(env *command.Env) *cobra.Command {
	return &cobra.Command{
		Use:   "credentials NAME",
		Short: "Show which passwords and certificates a user's connections use",
		Long: `Count a user's open AMQP connections on all nodes, grouped by the credential that they logged in with. The counts do not include
requests to the admin API, or clients that are currently disconnected. "posthouse connection ls" shows each connection.`,
		Example: "  posthouse user credentials billing",
		Args:    cobra.ExactArgs(1),
		RunE: command.RunAndPrint(env, func(ctx context.Context, args []string) (credentialList, error) {
			return listCredentials(ctx, env.Admin, args[0])
		}, func(w io.Writer, list credentialList) {
			t := output.NewTable(w, "CREDENTIAL", "STATE", "CONNECTIONS")
			for _, c := range list.Credentials {
				t.Row(c.Credential, c.State, c.Connections)
			}
			t.Flush()
			for _, node := range list.Unreachable {
				fmt.Fprintf(w, "warning: node %s did not answer, so its connections are not counted\n", human.Escape(node.Node))
			}
		}),
	}
}

// listCredentials returns a user's passwords, and then the other credentials that are in use.
func listCredentials(ctx context.Context, api *admin.Client, name string) (credentialList, error) {
	users, err := api.Users(ctx)
	if err != nil {
		return credentialList{}, err
	}
	at := slices.IndexFunc(users, func(u admin.User) bool { return u.Name == name })
	if at < 0 {
		return credentialList{}, admin.Errorf(admin.ErrNotFound, "user %q not found; see `posthouse user ls`", name)
	}
	logins, missing, err := loss.CountLogins(ctx, api, name)
	if err != nil {
		return credentialList{}, err
	}
	counts := map[loss.Login]int{}
	for login, count := range logins {
		for _, part := range login.Parts() {
			counts[part] += count
		}
	}
	passwords := []credentialUse{}
	state := "current"
	for _, credential := range users[at].Passwords {
		login := loss.Login{User: name, Credential: credential}
		passwords = append(passwords, credentialUse{credential, state, counts[login]})
		delete(counts, login)
		state = "old"
	}
	var others []credentialUse
	for login, count := range counts {
		others = append(others, credentialUse{Credential: login.Credential, Connections: count})
	}
	slices.SortFunc(others, func(a, b credentialUse) int { return strings.Compare(a.Credential, b.Credential) })
	return credentialList{append(passwords, others...), missing}, nil
}

func newUserRetirePassword(env *command.Env) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "retire-password NAME",
		Short: "Remove the older of a user's two passwords",
		Long: `Remove the old password that "posthouse user passwd --keep-old" has left valid. If connections still use the old password,
the command asks for confirmation, and then closes them. The user's other connections stay open.`,
		Example: "  posthouse user retire-password billing",
		Args:    cobra.ExactArgs(1),
	}
	confirm := command.NewConfirmation(cmd)
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		request := admin.UpdateUserRequest{Name: args[0], RetireOldPassword: true}
		if ok, err := confirm.Proceed(previewUserUpdate(cmd.Context(), env, request)); !ok {
			return err
		}
		u, err := env.Admin.UpdateUser(cmd.Context(), request)
		if err != nil {
			return err
		}
		if len(u.Revokes) == 0 {
			return env.Out.Printf(u, "user %s has no old password; nothing was changed\n", human.Escape(u.Name))
		}
		return env.Out.Printf(u, "retired the old password of %s\n", human.Escape(u.Name))
	}
	return cmd
}

func previewUserUpdate(ctx context.Context, env *command.Env, request admin.UpdateUserRequest) func() (command.Preview, error) {
	return func() (command.Preview, error) {
		closed, err := loss.OfUserUpdate(ctx, env.Admin, request)
		return env.PreviewLosses(closed...), err
	}
}

// previewRevocation returns the text of a confirmation prompt. The text states the action, and then the connections that would
// close because their login is revoked.
func previewRevocation(ctx context.Context, env *command.Env, action string, ended loss.Login) (command.Preview, error) {
	closed, err := loss.OfLogins(ctx, env.Admin, ended)
	if len(closed) == 0 {
		action += "; no open connection is affected"
	}
	return env.PreviewLosses(append([]string{action}, closed...)...), err
}
