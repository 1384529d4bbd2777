// Package broker has the commands that manage external brokers, and the rules that relay messages to and from them.
package broker

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/command"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/exit"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/output"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/target"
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
		Short:   "Connect addresses with RabbitMQ, Artemis or another AMQP 1.0 broker",
		Long: `Add a broker with its URLs and credentials, and then a rule for each address that it serves. Both are cluster state.
One member runs each rule, and another takes over if that member fails.`,
		Example: `  posthouse broker add rabbit --url amqps://rabbit.example.com --broker-user posthouse
  posthouse broker rule add jobs --broker rabbit --mode waypoint --address jobs --broker-address /queue/jobs
  posthouse broker ls`,
	}, newBrokerAdd(env), newBrokerList(env), newBrokerSet(env), newBrokerRule(env), newBrokerForward(env),
		command.NewRemove(env, &cobra.Command{
			Use:     "rm NAME",
			Short:   "Remove a broker that no rule uses",
			Example: "  posthouse broker rm rabbit",
		}, "removes the broker %s and its credentials", "removed broker %s\n",
			func(ctx context.Context, req admin.DeleteRequest) (any, error) {
				return env.Admin.DeleteBroker(ctx, req)
			}))
}

// brokerFlags holds the flags of "broker add" and "broker set". Their names differ from those of the admin API's login.
type brokerFlags struct {
	urls                                []string
	site, hostname, user, ca, cert, key string
	passwordStdin                       bool
}

func (f *brokerFlags) add(cmd *cobra.Command) {
	flags := cmd.Flags()
	flags.StringSliceVar(&f.urls, "url", nil, "amqp:// or amqps:// `URL` of one of the broker's nodes (repeatable)")
	flags.StringVar(&f.site, "site", "", "this cluster's `NAME` at a Posthouse hub, unique there (default: a single node's custom name)")
	flags.StringVar(&f.hostname, "hostname", "", "`NAME` for the open frame; RabbitMQ selects a virtual host with vhost:NAME")
	flags.StringVar(&f.user, "broker-user", "", "log in at the broker as `USER`; asks for the password")
	flags.BoolVar(&f.passwordStdin, "password-stdin", false, "read that user's password from standard input")
	flags.StringVar(&f.ca, "broker-ca", "", "PEM `FILE` that verifies the broker (default: the system's roots)")
	flags.StringVar(&f.cert, "broker-cert", "", "PEM `FILE` of a client certificate; without --broker-user, it logs in with SASL EXTERNAL")
	flags.StringVar(&f.key, "broker-key", "", "PEM `FILE` of that certificate's key")
}

// settings returns the settings that the command line has given. It reads the files and the password.
func (f *brokerFlags) settings(cmd *cobra.Command) (s admin.BrokerSettings, err error) {
	given := cmd.Flags().Changed
	s.URLs = command.Replacement(cmd, "url", f.urls)
	if f.site != "" {
		s.Site = &f.site
	}
	if given("hostname") {
		s.Hostname = &f.hostname
	}
	readFile := func(flag, path string) *string {
		if !given(flag) {
			return nil
		} else if path == "" {
			return new("")
		}
		content, readErr := os.ReadFile(path)
		if readErr == nil && len(content) == 0 {
			readErr = errors.New("the file is empty")
		}
		if readErr != nil {
			err = cmp.Or(err, exit.Usagef("--%s: %w", flag, readErr))
		}
		return new(string(content))
	}
	s.CA, s.Certificate, s.Key = readFile("broker-ca", f.ca), readFile("broker-cert", f.cert), readFile("broker-key", f.key)
	if given("broker-user") {
		s.User, s.Password = &f.user, new("")
	}
	switch {
	case err != nil:
	case f.passwordStdin:
		var password target.Secret
		password, err = target.ReadSecret("--password-stdin", output.Stdin(cmd))
		s.Password = new(string(password))
	case f.user != "" && output.Terminal(cmd.InOrStdin()) == nil:
		err = exit.Usagef("not a terminal; pass --password-stdin")
	case f.user != "":
		*s.Password, err = output.PromptSecret(cmd, "Password of "+human.Escape(f.user)+" at the broker")
	}
	return s, err
}

func newBrokerAdd(env *command.Env) *cobra.Command {
	var f brokerFlags
	cmd := &cobra.Command{
		Use:     "add NAME --url URL",
		Aliases: []string{"create"},
		Short:   "Add a broker",
		Long: `Add an AMQP 1.0 broker. Give --url once for each node of a clustered broker: a rule uses one at a time, and moves to the
next when it fails. Every cluster member must be able to reach them. Nothing connects until a rule uses the broker.
A rule refuses a URL that leads to its own cluster.

The password and the contents of the files are stored in the cluster, and so in its backups.`,
		Example: `  posthouse broker add local --url amqp://127.0.0.1:5673
  posthouse broker add rabbit --url amqps://rabbit-1 --url amqps://rabbit-2 --broker-ca ca.crt \
      --broker-user posthouse --password-stdin < rabbit.password`,
		Args: cobra.ExactArgs(1),
	}
	cmd.RunE = command.RunAndPrint(env, func(ctx context.Context, args []string) (admin.Broker, error) {
		s, err := f.settings(cmd)
		if err != nil {
			return admin.Broker{}, err
		}
		return env.Admin.CreateBroker(ctx, admin.CreateBrokerRequest{Name: args[0], BrokerSettings: s})
	}, printBroker("added"))
	f.add(cmd)
	return cmd
}

func newBrokerSet(env *command.Env) *cobra.Command {
	var f brokerFlags
	cmd := &cobra.Command{
		Use:   "set NAME",
		Short: "Change a broker's URLs or credentials",
		Long:  "Change a broker. --url replaces all its URLs, and an empty value clears a setting. The broker's rules reconnect.",
		Example: `  posthouse broker set rabbit --password-stdin < rabbit.password
  posthouse broker set rabbit --url amqps://rabbit-2 --url amqps://rabbit-3`,
		Args: cobra.ExactArgs(1),
	}
	cmd.RunE = command.RunAndPrint(env, func(ctx context.Context, args []string) (admin.Broker, error) {
		s, err := f.settings(cmd)
		if err == nil && s == (admin.BrokerSettings{}) {
			err = exit.Usagef("nothing to change; pass --url, --password-stdin or another setting")
		}
		if err != nil {
			return admin.Broker{}, err
		}
		return env.Admin.UpdateBroker(ctx, admin.UpdateBrokerRequest{NameRef: admin.NameRef{Name: args[0]}, BrokerSettings: s})
	}, printBroker("changed"))
	f.add(cmd)
	return cmd
}

// printBroker returns a function that prints a broker under a heading that starts with verb.
func printBroker(verb string) func(io.Writer, admin.Broker) {
	return func(w io.Writer, b admin.Broker) {
		fmt.Fprintf(w, "%s broker %s\n", verb, b.Name)
		t := output.NewTable(w, "  urls", strings.Join(b.URLs, " "))
		t.Row("  login", brokerLogin(b))
		if b.Site != "" {
			t.Row("  site", b.Site)
		}
		t.Flush()
		for _, u := range b.URLs {
			if b.User != "" && strings.HasPrefix(strings.ToLower(u), "amqp:") {
				fmt.Fprintf(w, "warning: %s has no TLS, so the password may be sent in the clear\n", human.Escape(u))
			}
		}
	}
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
REFUSED counts every attempt of a message. The states are:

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
		fmt.Fprintln(w, "no brokers; add one with `posthouse broker add`")
		return
	}
	t := output.NewTable(w, "BROKER", "URLS", "HOSTNAME", "LOGIN", "SITE")
	for _, b := range list.Brokers {
		t.Row(b.Name, strings.Join(b.URLs, ","), b.Hostname, brokerLogin(b), b.Site)
	}
	t.Flush()
	if fmt.Fprintln(w); len(list.Rules) == 0 {
		fmt.Fprintln(w, "no rules; add one with `posthouse broker rule add`")
	} else {
		printBridges(w, list.Rules)
	}
	for _, u := range list.Unreachable {
		fmt.Fprintf(w, "\nwithout node %s: %s\n", human.Escape(u.Node), human.Escape(u.Error))
	}
}

// printBridges prints a row for each bridge, followed by their last errors.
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
