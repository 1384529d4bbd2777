package access

import (
	"context"
	"fmt"
	"io"
	"time"

	"github.com/spf13/cobra"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/command"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/output"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/human"
	"github.com/posthouse/posthouse/waypoint/admin"
)

func newToken(env *command.Env) *cobra.Command {
	return command.Group(&cobra.Command{
		Use:     "token",
		Aliases: []string{"tokens"},
		Short:   "Manage tokens for the admin API",
		Long: `A token logs in to the admin API with the permissions of its user. Pass it to commands with --token-file or
$POSTHOUSE_TOKEN, and to the API in the header "Authorization: Bearer TOKEN".`,
		Example: "  posthouse token add ci --valid 90d > ci.token\n  posthouse subscription ls --token-file ci.token",
	}, newTokenAdd(env), newTokenList(env),
		command.NewRemove(env, &cobra.Command{Use: "rm ID", Short: "Revoke a token", Example: "  posthouse token rm k7q2mxw4hd3z"},
			"revokes the token %s", "revoked token %s\n",
			func(ctx context.Context, req admin.DeleteRequest) (any, error) {
				return env.Admin.DeleteToken(ctx, admin.DeleteTokenRequest{ID: req.Name, DryRun: req.DryRun})
			}))
}

func newTokenAdd(env *command.Env) *cobra.Command {
	var r admin.CreateTokenRequest
	cmd := &cobra.Command{
		Use:     "add USER",
		Aliases: []string{"create"},
		Short:   "Create a token",
		Long:    "Create a token for a user, and print it to standard output. It cannot be shown again.",
		Example: "  posthouse token add ci --description 'deployment pipeline' --valid 90d > ci.token",
		Args:    cobra.ExactArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			if cmd.Flags().Changed("valid") {
				if _, err := command.ParseValidity(r.Valid); err != nil {
					return err
				}
			}
			r.User = args[0]
			t, err := env.Admin.CreateToken(cmd.Context(), r)
			if err != nil {
				return err
			}
			if env.Out.Format == "text" {
				fmt.Fprintf(cmd.ErrOrStderr(), "added token %s for user %s (expires: %s); it cannot be shown again\n",
					t.ID, human.Escape(t.User), expiryText(t))
			}
			return env.Out.Printf(t, "%s\n", t.Secret)
		},
	}
	cmd.Flags().StringVar(&r.Description, "description", "", "what the token is for")
	cmd.Flags().StringVar(&r.Valid, "valid", "", "validity period, such as 90d (default: it never expires)")
	return cmd
}

func expiryText(t admin.Token) string {
	if t.Expires == nil {
		return "never"
	}
	text := t.Expires.Local().Format(time.DateTime)
	if t.Expires.Before(output.Now()) {
		text += " (expired)"
	}
	return text
}

func newTokenList(env *command.Env) *cobra.Command {
	return &cobra.Command{
		Use:     "ls",
		Aliases: []string{"list"},
		Short:   "List the tokens, without their secrets",
		Example: "  posthouse token ls",
		Args:    cobra.NoArgs,
		RunE: command.RunAndPrint(env, func(ctx context.Context, _ []string) ([]admin.Token, error) { return env.Admin.Tokens(ctx) },
			func(w io.Writer, all []admin.Token) {
				t := output.NewTable(w, "ID", "USER", "CREATED", "EXPIRES", "DESCRIPTION")
				for _, token := range all {
					t.Row(token.ID, token.User, token.Created.Local().Format(time.DateTime), expiryText(token), token.Description)
				}
				t.Flush()
			}),
	}
}
