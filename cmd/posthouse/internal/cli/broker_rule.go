package cli

import (
	"context"
	"fmt"
	"io"
	"slices"
	"time"

	"github.com/spf13/cobra"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/human"
	"github.com/posthouse/posthouse/waypoint/admin"
	"github.com/posthouse/posthouse/waypoint/model"
)

func newBrokerRule(c *common) *cobra.Command {
	list := newBrokerList(c)
	list.Short, list.Long, list.Example = `The same as "posthouse broker ls"`, "", "  posthouse broker rule ls"
	return Group(&cobra.Command{
		Use:     "rule",
		Aliases: []string{"rules"},
		Short:   "Add and remove the rules that move messages to and from a broker",
		Example: "  posthouse broker rule add orders --broker rabbit --mode in --address orders --broker-address /queue/orders",
	}, newBrokerRuleAdd(c), list, newBrokerRuleRemove(c))
}

func newBrokerRuleAdd(c *common) *cobra.Command {
	var rule model.BrokerRule
	cmd := &cobra.Command{
		Use:     "add NAME --broker BROKER --mode MODE",
		Aliases: []string{"create"},
		Short:   "Connect an address with a broker",
		Long: `Connect an address in Posthouse with one at a broker. The modes are:

  out        Send the address's messages to the broker. If the address is a queue, or with --subscription, they are
             stored until the broker accepts them. Otherwise publishers wait for the broker's outcome, and the address
             becomes balanced: each message goes to one broker or consumer.
  in         Receive from the broker while the address has a consumer, a queue or a durable subscription. The broker
             keeps each message until one of those has accepted it.
  waypoint   Use the broker as the address's queue. Publishers at any node send to it, and consumers receive from it.
             Consumers that are attached already must attach again.

To share the load among several brokers, add a rule for each. The command waits a few seconds, and shows the rule's state.`,
		Example: `  posthouse broker rule add jobs --broker rabbit --mode waypoint --address jobs --broker-address /queue/jobs
  posthouse broker rule add legacy --broker rabbit --mode in --address orders --broker-address /amq/queue/orders
  posthouse broker rule add audit --broker artemis --mode out --subscription audit --broker-capability queue`,
		Args: cobra.ExactArgs(1),
		RunE: runAndPrint(c, func(ctx context.Context, args []string) (admin.BrokerRuleStatus, error) {
			if rule.Name = args[0]; rule.Broker == "" || rule.Mode == "" {
				return admin.BrokerRuleStatus{}, usage("pass --broker, and --mode with out, in or waypoint")
			}
			added, err := c.admin.CreateBrokerRule(ctx, rule)
			if err != nil {
				return admin.BrokerRuleStatus{}, err
			}
			return awaitBridges(ctx, c, added), nil
		}, printAddedRule),
	}
	flags := cmd.Flags()
	flags.StringVar(&rule.Broker, "broker", "", "`NAME` of the broker")
	flags.StringVar((*string)(&rule.Mode), "mode", "", "`MODE`: out, in or waypoint")
	flags.StringVar(&rule.Address, "address", "", "`ADDRESS` in Posthouse")
	flags.StringVar(&rule.Subscription, "subscription", "", "with --mode out: `NAME` of the durable subscription that feeds the rule")
	flags.StringVar(&rule.Owner, "owner", "", "`USER` who owns that subscription, if the name is ambiguous")
	flags.StringVar(&rule.BrokerAddress, "broker-address", "", "`ADDRESS` at the broker (default: the address in Posthouse)")
	flags.StringVar(&rule.BrokerCapability, "broker-capability", "", "terminus `CAPABILITY` for the broker, such as queue or topic")
	flags.BoolVar(&rule.AllowDrops, "allow-drops", false, "with --mode in: allow a queue that drops messages when it is full")
	flags.Uint32Var(&rule.Prefetch, "prefetch", model.DefaultBrokerPrefetch, "at most `N` messages wait for an outcome in each direction")
	return cmd
}

// awaitBridges returns the status of a new rule once its first attempts have ended, or after a few seconds.
func awaitBridges(ctx context.Context, c *common, rule model.BrokerRule) admin.BrokerRuleStatus {
	status := admin.BrokerRuleStatus{BrokerRule: rule, Bridges: []admin.Bridge{}}
	starting := func(b admin.Bridge) bool {
		return b.State == "connecting" || b.State == admin.BridgeUnassigned || b.State == "down" && b.LastError == ""
	}
	for deadline := time.Now().Add(3 * time.Second); time.Now().Before(deadline); time.Sleep(100 * time.Millisecond) {
		list, err := c.admin.Brokers(ctx)
		if err != nil {
			break // the rule has been added all the same
		}
		if i := slices.IndexFunc(list.Rules, func(r admin.BrokerRuleStatus) bool { return r.Name == rule.Name }); i >= 0 {
			if status = list.Rules[i]; !slices.ContainsFunc(status.Bridges, starting) {
				break
			}
		}
	}
	return status
}

func printAddedRule(w io.Writer, r admin.BrokerRuleStatus) {
	fmt.Fprintf(w, "added broker rule %s\n", r.Name)
	if r.Direct() && r.Mode == model.BrokerOut {
		fmt.Fprintf(w, "%s is not stored: publishers wait for the broker, and its other receivers now compete with the broker\n",
			human.Escape(r.Address))
	}
	if len(r.Bridges) > 0 {
		fmt.Fprintln(w)
		printBridges(w, []admin.BrokerRuleStatus{r})
	}
}

// ruleEnds describes where one direction of a rule receives messages, and where it sends them.
func ruleEnds(r model.BrokerRule, direction model.BrokerMode) (from, to string) {
	local, remote := r.Address, r.Broker+":"+r.BrokerAddress
	switch {
	case direction == model.BrokerIn:
		return remote, local
	case r.Queue:
		local += " (queue)"
	case r.Subscription != "":
		local += " (subscription " + r.Subscription + ")"
	}
	return local, remote
}

func newBrokerRuleRemove(c *common) *cobra.Command {
	yes := false
	cmd := &cobra.Command{
		Use:     "rm NAME",
		Aliases: []string{"remove", "delete"},
		Short:   "Remove a broker rule",
		Long: `Remove a broker rule. Messages stay where they are: at the broker, or in the queue or subscription that fed the rule.

Without its last waypoint or unstored out rule, an address is again what the policy says. By default that is a topic, which
discards messages that have no subscriber. So stop the publishers first, or declare the address a queue.`,
		Example: "  posthouse broker rule rm jobs",
		Args:    cobra.ExactArgs(1),
	}
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		policy, err := c.admin.Policy(cmd.Context())
		if err != nil {
			return err
		}
		list, _ := c.admin.Brokers(cmd.Context()) // only for the warning
		warning := topicWarning(&policy.Policy, list.Rules, args[0])
		if !yes {
			if err := confirm(cmd, warning+"Remove the broker rule "+human.Escape(args[0])+"?"); err != nil {
				return err
			}
			warning = ""
		}
		removed, err := c.admin.DeleteBrokerRule(cmd.Context(), admin.NameRef{Name: args[0]})
		if err != nil {
			return err
		}
		return c.printf(removed, "removed broker rule %s\n%s", removed.Name, warning)
	}
	yesFlag(cmd, &yes)
	return cmd
}

// topicWarning returns a line of text if removing the named rule turns its address into a topic.
func topicWarning(policy *model.Policy, rules []admin.BrokerRuleStatus, name string) string {
	address := ""
	for _, r := range rules {
		if r.Name != name {
			policy.BrokerRules = append(policy.BrokerRules, r.BrokerRule)
		} else if r.Direct() {
			address = r.Address
		}
	}
	policy.Prepare()
	if after := policy.For(address); address == "" || after.IsQueue() || after.Distribution.Anycast() {
		return ""
	}
	return fmt.Sprintf("Without this rule, %s is a topic: messages that have no subscriber are discarded.\n", human.Escape(address))
}
