package broker

import (
	"cmp"

	"github.com/spf13/cobra"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/command"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/exit"
	"github.com/posthouse/posthouse/router/common/model"
)

func newBrokerForward(env *command.Env) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "forward NAME PATTERN (--to BROKER | --from BROKER)",
		Short: "Forward a pattern to another Posthouse cluster, or from it",
		Long: `Add a rule that forwards the messages of a pattern between this cluster, the site, and a broker that is another
Posthouse cluster, the hub. They keep their address, order and user-id, and are stored once.

While the hub cannot be reached, they wait in a durable subscription with the given limits. With --to, the command creates
it here. With --from, the rule creates it at the hub when it first connects. What it drops is reported to the
subscribers at the other side as a gap.

At the other side, each message is published like a local one. The whole rule waits while that side has no queue or durable
subscription on the pattern, or refuses a message for lack of room or permission. "posthouse broker ls" says why.
"posthouse broker rule" disables and removes the rule.`,
		Example: `  posthouse broker forward up 'tele.#' --to hub --max-messages 10000000 --max-bytes 4GiB
  posthouse broker forward down 'cmd.#' --from hub --prefix plant7.`,
		Args: cobra.ExactArgs(2),
	}
	rule := model.BrokerRule{Forward: true}
	var to, from, subscription string
	confirm := command.NewConfirmation(cmd)
	flags := cmd.Flags()
	flags.StringVar(&to, "to", "", "`BROKER` that gets the messages")
	flags.StringVar(&from, "from", "", "`BROKER` that has the messages")
	flags.StringVar(&rule.Prefix, "prefix", "", "`TEXT` that precedes each address at the hub, such as plant7/")
	flags.StringVar(&subscription, "subscription", "", "`NAME` of the backlog: with --to an existing one, with --from one per site")
	flags.StringVar(&rule.Owner, "owner", "", "with --to: `USER` who owns the backlog")
	flags.Uint32Var(&rule.Prefetch, "prefetch", model.DefaultForwardPrefetch, "at most `N` messages wait for an outcome")
	readLimits := command.LimitFlags(flags, &rule.Limits)
	for _, name := range []string{"expires-after", "keep-dropped", "keep-dropped-bytes", "priority-delivery"} {
		flags.Lookup(name).Hidden = true // the cluster refuses it, and says why
	}
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		if (to == "") == (from == "") {
			return exit.Usagef("pass either --to or --from with the name of a broker; see `posthouse broker ls`")
		}
		if err := readLimits(); err != nil {
			return err
		}
		rule.Name = args[0]
		rule.Address = args[1]
		rule.Broker = cmp.Or(to, from)
		if to != "" {
			rule.Mode = model.BrokerOut
			rule.Subscription = subscription
		} else {
			rule.Mode = model.BrokerIn
			rule.BrokerSubscription = subscription
		}
		return addRule(cmd, env, confirm, rule)
	}
	return cmd
}
