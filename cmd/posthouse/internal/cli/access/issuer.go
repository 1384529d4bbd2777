package access

import (
	"context"
	"fmt"
	"io"

	"github.com/spf13/cobra"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/command"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/output"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/human"
	"github.com/posthouse/posthouse/waypoint/admin"
)

func newIssuer(env *command.Env) *cobra.Command {
	list := func(ctx context.Context, _ []string) ([]admin.Issuer, error) { return env.Admin.Issuers(ctx) }
	return command.Group(&cobra.Command{
		Use:     "issuer",
		Aliases: []string{"issuers"},
		Short:   "Show the identity providers whose tokens log users in",
		Long:    `Show the identity providers whose tokens log users in. "posthouse apply" adds, changes and removes them.`,
		Example: "  posthouse issuer ls",
	}, &cobra.Command{
		Use:     "ls",
		Aliases: []string{"list"},
		Short:   "List the issuers, and the state of their keys",
		Long: `List the issuers. The leader of the meta group fetches each issuer's keys every five minutes, and FETCHED shows the last
successful fetch. If a fetch fails, the previous keys stay in use.`,
		Example: "  posthouse issuer ls\n  posthouse issuer ls --output json | jq '.[].keys'",
		Args:    cobra.NoArgs,
		RunE:    command.RunAndPrint(env, list, printIssuers),
	})
}

func printIssuers(w io.Writer, issuers []admin.Issuer) {
	t := output.NewTable(w, "NAME", "URL", "AUDIENCE", "KEYS", "FETCHED")
	for _, i := range issuers {
		fetched := "not yet"
		switch {
		case i.StaticKeys:
			fetched = "static"
		case i.FetchedAt != nil:
			fetched = output.Ago(*i.FetchedAt) + " ago"
		case len(i.Keys) > 0:
			// There are keys but no fetch time. The keys were fetched before the current meta leader took over, or before the
			// issuer's setting "ca" changed.
			fetched = "unknown"
		}
		t.Row(i.Name, i.URL, i.Audience, len(i.Keys), fetched)
	}
	t.Flush()
	for _, i := range issuers {
		if i.Error != "" {
			fmt.Fprintf(w, "warning: cannot fetch the keys of %s: %s\n", human.Escape(i.Name), human.Escape(i.Error))
		}
	}
}
