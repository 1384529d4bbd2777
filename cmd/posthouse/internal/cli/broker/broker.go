// Package broker has the commands that list external brokers, and that stop and start their rules.
package broker

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/command"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/output"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/human"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// Commands returns the broker command.
func Commands(env *command.Env) []*cobra.Command {
	return env.UseAdminAPI(newBroker(env))
}

func newBroker(env *command.Env) *cobra.Command {
	return command.Group(&cobra.Command{
		Use:     "broker",
		Aliases: []string{"brokers"},
		Short:   "Show the connections with RabbitMQ, Artemis and other AMQP 1.0 brokers",
		Long: `A broker has URLs and credentials, and a rule for each address that it serves. One member runs each rule, and another takes
over if that member fails. "posthouse apply" creates and changes both, and "posthouse delete" removes them:

  brokers:
    - {name: rabbit, urls: ["amqps://rabbit-1", "amqps://rabbit-2"], user: posthouse, password: {env: RABBIT_PASSWORD}}
  broker-rules:
    - {name: jobs, broker: rabbit, mode: waypoint, address: jobs, broker-address: /queues/jobs}

The modes of a rule are:

  out        Send the address's messages to the broker. If the address is a queue, or the rule has a subscription, they are
             stored until the broker accepts them. Otherwise publishers wait for the broker's outcome, and the address
             becomes balanced: each message goes to one broker or consumer.
  in         Receive from the broker while the address has a consumer, a queue or a durable subscription. The broker
             keeps each message until one of these receivers has accepted it.
  waypoint   Use the broker as the address's queue. Publishers at any node send to it, and consumers receive from it.
             Consumers that are already attached must attach again.

With "forward: true", the broker is another Posthouse cluster, and the address may be a pattern.`,
		Example: "  posthouse broker ls\n  posthouse broker rule disable jobs",
	}, newBrokerList(env), newBrokerRule(env))
}

func brokerLogin(b admin.Broker) string {
	if b.User == "" && b.HasCertificate {
		return "(certificate)"
	}
	return cmp.Or(b.User, "(anonymous)")
}

func newBrokerList(env *command.Env) *cobra.Command {
	return &cobra.Command{
		Use:     "ls",
		Aliases: []string{"list"},
		Short:   "List the brokers and their rules, with state, rates and last errors",
		Long: `List the brokers, and each direction of each rule. The counters restart when a rule moves to another node.
REFUSED counts each refused attempt, so one message can count several times. The states are:

  connecting     the first attempt is running
  active         messages can flow
  no-consumers   connected, but nothing in Posthouse would receive the broker's messages, so they stay there
  blocked        connected, but the receiving side refuses messages or has stopped taking them
  down           not connected; the rule keeps trying
  unassigned     no reachable node runs the rule, as during a leader election
  disabled       an operator, a restore or a recovery has disabled the rule; "rule enable" starts it`,
		Example: "  posthouse broker ls\n  posthouse broker ls --output json",
		Args:    cobra.NoArgs,
		RunE: command.RunAndPrint(env, func(ctx context.Context, _ []string) (admin.BrokerList, error) { return env.Admin.Brokers(ctx) },
			printBrokerList),
	}
}

func printBrokerList(w io.Writer, list admin.BrokerList) {
	if len(list.Brokers)+len(list.Rules) == 0 {
		fmt.Fprintln(w, "no brokers; `posthouse broker --help` shows how to add one")
		return
	}
	t := output.NewTable(w, "BROKER", "URLS", "HOSTNAME", "LOGIN", "SITE")
	for _, b := range list.Brokers {
		t.Row(b.Name, strings.Join(b.URLs, ","), b.Hostname, brokerLogin(b), b.Site)
	}
	t.Flush()
	if fmt.Fprintln(w); len(list.Rules) == 0 {
		fmt.Fprintln(w, "no rules; `posthouse broker --help` shows how to add one")
	} else {
		printBridges(w, list.Rules)
	}
	for _, u := range list.Unreachable {
		fmt.Fprintf(w, "\nwithout node %s: %s\n", human.Escape(u.Node), human.Escape(u.Error))
	}
}

// printBridges prints a row for each bridge (one direction of a rule), followed by the bridges' notes and last errors.
func printBridges(w io.Writer, rules []admin.BrokerRuleStatus) {
	t := output.NewTable(w, "RULE", "MODE", "FROM", "TO", "STATE", "NODE", "MSG/S",
		"ACCEPTED", "UNSETTLED", "REFUSED", "LOOPED", "DISCARDED")
	var notes, problems []string
	for _, r := range rules {
		for _, b := range r.Bridges {
			from, to := ruleEnds(r.BrokerRule, b.Direction)
			t.Row(r.Name, r.Mode, from, to, b.State, b.Node, human.Rate(b.Rate.Messages),
				human.Count(b.Accepted), human.Count(b.Unsettled), human.Count(b.Refused), human.Count(b.Looped), human.Count(b.Discarded))
			for _, note := range b.Notes {
				notes = append(notes, fmt.Sprintf("  %s: %s\n", r.Name, human.Escape(note)))
			}
			if b.LastError != "" {
				problems = append(problems, fmt.Sprintf("  %s (%s), %s ago: %s\n",
					r.Name, b.Direction, human.Age(time.Since(b.LastErrorTime)), human.Escape(b.LastError)))
			}
		}
	}
	t.Flush()
	if len(notes) > 0 {
		fmt.Fprint(w, "\nNotes:\n", strings.Join(notes, ""))
	}
	if len(problems) > 0 {
		fmt.Fprint(w, "\nLast errors:\n", strings.Join(problems, ""))
	}
}
