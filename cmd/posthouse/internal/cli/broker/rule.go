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
		Short:   "Disable and enable the rules that move messages to and from a broker",
		Example: "  posthouse broker rule disable jobs",
	}, list, newBrokerRuleDisable(env), newBrokerRuleEnable(env))
}

// ruleLosses describes how a rule can lose messages.
func ruleLosses(change admin.BrokerRuleChange) []string {
	return append(loss.OfBrokerRule(change), loss.OfUnmatched(change)...)
}

// warnOfLosses warns that an enabled rule can lose messages. It repeats the confirmation prompt, which an operator who passes
// --yes never sees. It also prints a note if the rule will wait before taking messages from the broker.
func warnOfLosses(cmd *cobra.Command, change admin.BrokerRuleChange) {
	if losses := ruleLosses(change); len(losses) > 0 {
		fmt.Fprintf(cmd.ErrOrStderr(), "warning: this command%s\n", command.ListLosses(losses))
	}
	if text := change.WaitsFor(); text != "" {
		fmt.Fprintln(cmd.ErrOrStderr(), "note:", human.Escape(text))
	}
}

// awaitBridges returns the status of rules that have just been started. It waits until each bridge (one direction of a rule) has
// finished its first attempt to connect to the broker, or for at most 3 s.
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
			break // Report the status so far instead of failing, because the rules have already been enabled.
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
		Short: "Disconnect broker rules without deleting them",
		Long: `Disconnect broker rules until you run "enable". Their addresses behave as if the broker were down. Messages stay at the
broker, or in the queue or subscription that feeds the rule, within its retention limits. Publishers that would wait for the
broker's outcome are rejected, or get no credit.`,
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
		Long: `Start broker rules that were disabled by "disable", by a restore or by a recovery. Never enable the rules in a test copy of
a cluster, because the copy would take the original cluster's messages from the broker. The command asks for confirmation if
a backlog could drop messages.`,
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

// ruleEnds describes the source and the destination of one direction of a rule.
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
