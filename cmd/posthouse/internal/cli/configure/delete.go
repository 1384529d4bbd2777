package configure

import (
	"cmp"
	"fmt"
	"io"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/command"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/exit"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/human"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/loss"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// deletableKinds are the kinds of object that have no rm command of their own.
var deletableKinds = []string{admin.KindBroker, admin.KindBrokerRule, admin.KindRouter}

func newDelete(env *command.Env) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "delete KIND NAME",
		Short: "Delete a broker, a broker rule or a router grant",
		Long: `Delete one object that "posthouse apply" has created. Also remove the object from your manifest, or the next apply creates
it again. KIND is one of:

  broker        A broker, with its credentials. You can delete a broker only if no rule uses it.
  broker-rule   A broker rule. Messages stay at the broker, or in the backlog that fed the rule, which keeps filling.
                When you delete an address's last waypoint rule, or its last out rule that stores no messages, the policy
                decides the address's type again. By default, messages that have no subscriber are then rejected if they are
                durable, and otherwise discarded. So stop the publishers first, or declare the address a queue.
  router        A router grant. Routers that no other grant admits are disconnected.`,
		Example: "  posthouse delete broker-rule jobs\n  posthouse delete router 'shop-*'",
		Args:    cobra.ExactArgs(2),
	}
	confirm := command.NewConfirmation(cmd)
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		object := admin.ObjectRef{Kind: args[0], Name: args[1]}
		if !slices.Contains(deletableKinds, object.Kind) {
			return exit.Usagef("%q is not one of %s; users, roles, queues and subscriptions have a command rm",
				object.Kind, strings.Join(deletableKinds, ", "))
		}
		send := func(dryRun bool) (admin.ApplyResult, error) {
			result, err := env.Admin.Apply(cmd.Context(), admin.ApplyRequest{Delete: object, DryRun: dryRun})
			return result, cmp.Or(err, result.Err())
		}
		if ok, err := confirm.Proceed(func() (command.Preview, error) {
			result, err := send(true)
			return env.PreviewLosses(loss.OfManifest(&result)...), err
		}); !ok {
			return err
		}
		result, err := send(false)
		if err != nil {
			return err
		}
		return report(env, cmd, &result, printDeletion)
	}
	return cmd
}

// printDeletion prints each deleted object, and what was lost with it. A user who passed --yes has not seen these losses in a
// prompt.
func printDeletion(w io.Writer, o outcome) {
	for _, c := range o.Changes {
		fmt.Fprintf(w, "%s %s\nthis %s\n", title(c), c.Action, human.Escape(c.Loss))
	}
}
