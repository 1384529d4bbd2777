package broker

import (
	"context"
	"fmt"
	"io"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/command"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/exit"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/output"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/human"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/loss"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/admin"
)

func newBrokerRule(env *command.Env) *cobra.Command {
	list := newBrokerList(env)
	list.Short = `The same as "posthouse broker ls"`
	list.Long = ""
	list.Example = "  posthouse broker rule ls"
	return command.Group(&cobra.Command{
		Use:     "rule",
		Aliases: []string{"rules"},
		Short:   "Add, disable, enable and remove the rules that move messages to and from a broker",
		Example: "  posthouse broker rule add orders --broker rabbit --mode in --address orders --broker-address /queue/orders",
	}, newBrokerRuleAdd(env), list, newBrokerRuleDisable(env), newBrokerRuleEnable(env), newBrokerRuleRemove(env))
}

func newBrokerRuleAdd(env *command.Env) *cobra.Command {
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
             keeps each message until one of those has accepted it. The rule waits while all backlogs of the address are
             full, or one with the overflow reject is. The command names those that could drop messages, and asks.
             It also waits at a message that none of them would get, unless you pass --discard-unmatched. A history or a
             removed subscription does not count.
  waypoint   Use the broker as the address's queue. Publishers at any node send to it, and consumers receive from it.
             Consumers that are attached already must attach again.

To share the load among several brokers, add a rule for each. The command waits a few seconds, and shows the rule's state.`,
		Example: `  posthouse broker rule add jobs --broker rabbit --mode waypoint --address jobs --broker-address /queue/jobs
  posthouse broker rule add legacy --broker rabbit --mode in --address orders --broker-address /amq/queue/orders
  posthouse broker rule add audit --broker artemis --mode out --subscription audit --broker-capability queue`,
		Args: cobra.ExactArgs(1),
	}
	confirm := command.NewConfirmation(cmd)
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		if rule.Name = args[0]; rule.Broker == "" || rule.Mode == "" {
			return exit.Usagef("pass --broker, and --mode with out, in or waypoint")
		}
		return addRule(cmd, env, confirm, rule)
	}
	flags := cmd.Flags()
	flags.StringVar(&rule.Broker, "broker", "", "`NAME` of the broker")
	flags.StringVar((*string)(&rule.Mode), "mode", "", "`MODE`: out, in or waypoint")
	flags.StringVar(&rule.Address, "address", "", "`ADDRESS` in Posthouse")
	flags.StringVar(&rule.Subscription, "subscription", "", "with --mode out: `NAME` of the durable subscription that feeds the rule")
	flags.StringVar(&rule.Owner, "owner", "", "`USER` who owns that subscription, if the name is ambiguous")
	flags.StringVar(&rule.BrokerAddress, "broker-address", "", "`ADDRESS` at the broker (default: the address in Posthouse)")
	flags.StringVar(&rule.BrokerCapability, "broker-capability", "", "terminus `CAPABILITY` for the broker, such as queue or topic")
	flags.BoolVar(&rule.DiscardUnmatched, "discard-unmatched", false,
		"with --mode in: also take what no subscription gets; only a history keeps it")
	flags.BoolVar(&confirm.Yes, "allow-drops", false, "the same as --yes")
	flags.Uint32Var(&rule.Prefetch, "prefetch", model.DefaultBrokerPrefetch, "at most `N` messages wait for an outcome in each direction")
	return cmd
}

// addRule adds a rule after any confirmation, and prints its state.
func addRule(cmd *cobra.Command, env *command.Env, confirm *command.Confirmation, rule model.BrokerRule) error {
	if ok, err := confirm.Proceed(func() (command.Preview, error) {
		change, err := env.Admin.CreateBrokerRule(cmd.Context(), admin.CreateBrokerRuleRequest{BrokerRule: rule, DryRun: true})
		return env.PreviewOf(change, ruleLosses(change)...), err
	}); !ok {
		return err
	}
	added, err := env.Admin.CreateBrokerRule(cmd.Context(), admin.CreateBrokerRuleRequest{BrokerRule: rule})
	if err != nil {
		return err
	}
	warnOfLosses(cmd, added)
	return output.Print(env.Out, awaitBridges(cmd.Context(), env, added.BrokerRule)[0], printAddedRule)
}

// ruleLosses describes how a rule can lose messages.
func ruleLosses(change admin.BrokerRuleChange) []string {
	return append(loss.OfBrokerRule(change), loss.OfUnmatched(change)...)
}

// warnOfLosses repeats the losses of a change that was made, because --yes skips the preview. It also says if the
// rule will wait.
func warnOfLosses(cmd *cobra.Command, change admin.BrokerRuleChange) {
	if losses := ruleLosses(change); len(losses) > 0 {
		fmt.Fprintf(cmd.ErrOrStderr(), "warning: this command%s\n", command.ListLosses(losses))
	}
	if change.OnlyHistory != "" {
		fmt.Fprintf(cmd.ErrOrStderr(), "note: the rule %s waits for a subscription or a receiver, because only the history of %s would "+
			"store its messages; to feed that, add the rule with --discard-unmatched\n", change.Name, human.Escape(change.OnlyHistory))
	}
}

// awaitBridges returns the status of rules that have just started, once their first attempts have ended or after a few seconds.
func awaitBridges(ctx context.Context, env *command.Env, rules ...model.BrokerRule) []admin.BrokerRuleStatus {
	all := make([]admin.BrokerRuleStatus, len(rules))
	for i, rule := range rules {
		all[i] = admin.BrokerRuleStatus{BrokerRule: rule, Bridges: []admin.Bridge{}}
	}
	isStarting := func(r admin.BrokerRuleStatus) bool {
		return len(r.Bridges) == 0 || slices.ContainsFunc(r.Bridges, func(b admin.Bridge) bool {
			notYetRun := b.State == admin.BridgeUnassigned || b.State == admin.BridgeDisabled
			return notYetRun || b.State == "connecting" || (b.State == "down" && b.LastError == "")
		})
	}
	for deadline := time.Now().Add(3 * time.Second); time.Now().Before(deadline); time.Sleep(100 * time.Millisecond) {
		list, err := env.Admin.Brokers(ctx)
		if err != nil {
			break // the change has been made all the same
		}
		for i := range all {
			if j := slices.IndexFunc(list.Rules, func(r admin.BrokerRuleStatus) bool { return r.Name == all[i].Name }); j >= 0 {
				all[i] = list.Rules[j]
			}
		}
		if !slices.ContainsFunc(all, isStarting) {
			break
		}
	}
	return all
}

func newBrokerRuleDisable(env *command.Env) *cobra.Command {
	return &cobra.Command{
		Use:   "disable NAME...",
		Short: "Disconnect broker rules, and keep them",
		Long: `Disconnect broker rules until "enable". Their addresses behave as if the broker were down: messages stay at the broker, or in
the queue or subscription that feeds the rule, within its limits. Publishers that would wait for the broker's outcome are
rejected or get no credit.`,
		Example: "  posthouse broker rule disable jobs",
		Args:    cobra.MinimumNArgs(1),
		RunE: func(cmd *cobra.Command, names []string) error {
			changes, err := updateRules(cmd.Context(), env, names, admin.UpdateBrokerRuleRequest{Disabled: new(true)})
			if err != nil {
				return err
			}
			return env.Out.Printf(changes, "disabled %s: %s\n", human.Plural(len(names), "broker rule"), strings.Join(names, ", "))
		},
	}
}

func newBrokerRuleEnable(env *command.Env) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "enable NAME...",
		Short: "Start disabled broker rules",
		Long: `Start broker rules that "disable", a restore or a recovery has disabled. Never enable the rules of a trial copy: it would take
the original cluster's messages from the broker. Like "add", the command asks if a backlog could drop messages.`,
		Example: "  posthouse broker rule enable jobs audit",
		Args:    cobra.MinimumNArgs(1),
	}
	confirm := command.NewConfirmation(cmd)
	cmd.RunE = func(cmd *cobra.Command, names []string) error {
		if ok, err := confirm.Proceed(func() (command.Preview, error) {
			changes, err := updateRules(cmd.Context(), env, names, admin.UpdateBrokerRuleRequest{Disabled: new(false), DryRun: true})
			var losses []string
			for _, change := range changes {
				losses = append(losses, ruleLosses(change)...)
			}
			return env.PreviewOf(changes, losses...), err
		}); !ok {
			return err
		}
		changes, err := updateRules(cmd.Context(), env, names, admin.UpdateBrokerRuleRequest{Disabled: new(false)})
		if err != nil {
			return err
		}
		var rules []model.BrokerRule
		for _, change := range changes {
			warnOfLosses(cmd, change)
			rules = append(rules, change.BrokerRule)
		}
		return output.Print(env.Out, awaitBridges(cmd.Context(), env, rules...), func(w io.Writer, all []admin.BrokerRuleStatus) {
			fmt.Fprintf(w, "enabled %s\n\n", human.Plural(len(all), "broker rule"))
			printBridges(w, all)
		})
	}
	return cmd
}

// updateRules sends request for each of the named rules, and stops at the first error.
func updateRules(ctx context.Context, env *command.Env, names []string,
	request admin.UpdateBrokerRuleRequest) ([]admin.BrokerRuleChange, error) {
	var changes []admin.BrokerRuleChange
	for i, name := range names {
		request.Name = name
		change, err := env.Admin.UpdateBrokerRule(ctx, request)
		if err != nil && i > 0 && !request.DryRun {
			err = fmt.Errorf("changed %s, but not %s: %w", strings.Join(names[:i], ", "), strings.Join(names[i:], ", "), err)
		}
		if err != nil {
			return nil, err
		}
		changes = append(changes, change)
	}
	return changes, nil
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
	case r.BrokerSubscription != "":
		return remote + " (subscription " + r.BrokerSubscription + ")", local
	case direction == model.BrokerIn:
		return remote, local
	case r.Queue:
		local += " (queue)"
	case r.Subscription != "":
		local += " (subscription " + r.Subscription + ")"
	}
	return local, remote
}

func newBrokerRuleRemove(env *command.Env) *cobra.Command {
	cmd := &cobra.Command{
		Use:     "rm NAME",
		Aliases: []string{"remove", "delete"},
		Short:   "Remove a broker rule",
		Long: `Remove a broker rule. Messages stay where they are: at the broker, or in the queue or subscription that fed the rule.
That backlog keeps filling, as does a durable subscription that the broker has created for the rule. The command names it.

Without its last waypoint or unstored out rule, an address is again what the policy says. By default that is a topic, which
discards messages that have no subscriber. So stop the publishers first, or declare the address a queue.`,
		Example: "  posthouse broker rule rm jobs",
		Args:    cobra.ExactArgs(1),
	}
	confirm := command.NewConfirmation(cmd)
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		policy, err := env.Admin.Policy(cmd.Context())
		if err != nil {
			return err
		}
		list, _ := env.Admin.Brokers(cmd.Context()) // only for the warning
		warning := topicWarning(&policy.Policy, list.Rules, args[0])
		if ok, err := confirm.Proceed(func() (command.Preview, error) {
			rule, err := env.Admin.DeleteBrokerRule(cmd.Context(), admin.DeleteRequest{Name: args[0], DryRun: true})
			losses := []string{"removes the broker rule " + args[0]}
			if warning != "" {
				losses = append(losses, warning)
			}
			if backlog := backlogLeftBy(&rule); backlog != "" {
				losses[0] += "; " + backlog
			}
			return env.PreviewLosses(losses...), err
		}); !ok {
			return err
		}
		removed, err := env.Admin.DeleteBrokerRule(cmd.Context(), admin.DeleteRequest{Name: args[0]})
		if err != nil {
			return err
		}
		summary := "removed broker rule " + removed.Name
		if warning != "" {
			summary += "; this " + warning
		}
		if backlog := backlogLeftBy(&removed); backlog != "" {
			summary += "; " + backlog
		}
		return env.Out.Printf(removed, "%s\n", human.Escape(summary))
	}
	return cmd
}

// backlogLeftBy describes the backlog that loses its consumer when a rule is removed. It returns "" if there is none.
func backlogLeftBy(r *model.BrokerRule) string {
	switch {
	case r.Forward:
		return fmt.Sprintf("its backlog keeps filling until you run `posthouse subscription rm %s` at the sending side", r.Backlog())
	case r.Mode != model.BrokerOut:
		// The rule's source is durable, so for a topic the broker has created a subscription.
		return fmt.Sprintf("%s keeps filling at the broker %s: if it is a queue, consume or delete it there; if it is a topic or an "+
			"exchange, delete the rule's durable subscription or queue (client ID and link name posthouse-%s-in)", r.BrokerAddress, r.Broker, r.Name)
	case r.Subscription != "":
		return fmt.Sprintf("without another consumer, its subscription keeps filling until you run `posthouse subscription rm %s`", r.Subscription)
	case r.Queue:
		return fmt.Sprintf("without another consumer, the queue %s keeps filling", r.Address)
	}
	return ""
}

// topicWarning returns the loss if removing the named rule turns its address into a topic, and otherwise "".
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
	return fmt.Sprintf("makes %s a topic, which discards messages that have no subscriber", address)
}
