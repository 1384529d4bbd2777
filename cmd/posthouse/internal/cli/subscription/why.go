package subscription

import (
	"github.com/spf13/cobra"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/command"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/human"
)

func newWhy(env *command.Env, sel *selection) *cobra.Command {
	return &cobra.Command{
		Use:   "why NAME",
		Short: "Explain why a subscriber is not receiving messages",
		Long: `Explain in one line why a subscriber is not receiving messages, and name the client. The reasons include: no subscriber,
no credit, too many unacknowledged messages, a message that keeps failing, publishers rejected at a limit, a shard without
a quorum, a broker rule that is down or disabled, refused messages, no publishers, and an empty backlog.`,
		Example: "  posthouse subscription why billing\n  posthouse subscription why billing --output json | jq -r '.reasons[].reason'",
		Args:    cobra.ExactArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			d, err := env.Admin.Diagnose(cmd.Context(), sel.ref(args[0]))
			if err != nil {
				return err
			}
			return env.Out.Printf(d, "%s: %s\n", human.Escape(d.Name), human.Escape(d.Text))
		},
	}
}
