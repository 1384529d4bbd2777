package cli

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"strings"

	"github.com/spf13/cobra"

	"github.com/posthouse/posthouse/cmd/posthouse/config"
	"github.com/posthouse/posthouse/waypoint/admin"
	"github.com/posthouse/posthouse/waypoint/model"
)

func newPolicy(c *common) *cobra.Command {
	p := &cobra.Command{
		Use:     "policy",
		Aliases: []string{"policies"},
		Short:   "Read, try, change and explain how the cluster treats addresses",
		Long: `The policy says how addresses are treated, by pattern: who gets a message, what is kept and within which limits. It is the
cluster's, the same at all nodes. Of the rules whose pattern matches an address the most specific one counts.`,
		Example: "  posthouse policy get > policy.yaml\n  posthouse policy apply -f policy.yaml --dry-run",
		RunE:    OnlyHelp,
	}
	p.AddCommand(newPolicyGet(c), newPolicyList(c), newPolicyDiff(c), newPolicyApply(c), newPolicyExplain(c), newPolicyUsers(c))
	return p
}

func (c *common) policy(ctx context.Context) (*config.Policy, error) {
	p, err := c.admin.Policy(ctx)
	return (*config.Policy)(&p), err
}

func newPolicyGet(c *common) *cobra.Command {
	return &cobra.Command{
		Use:         "get",
		Short:       "Print the policy in force, as a file that can be applied",
		Long:        "Print the policy in force. Its version has `apply` refuse the file if somebody else has changed the policy since; without that line it is\nput in place of whatever is in force.",
		Example:     "  posthouse policy get > policy.yaml\n  posthouse policy get -o json | jq '.addresses[].pattern'",
		Annotations: map[string]string{hasYAML: "yes"},
		Args:        cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			p, err := c.policy(cmd.Context())
			if err != nil {
				return err
			}
			if c.output == "json" {
				return printJSON(cmd.OutOrStdout(), p)
			}
			return p.WriteYAML(cmd.OutOrStdout())
		},
	}
}

func newPolicyList(c *common) *cobra.Command {
	return &cobra.Command{
		Use:     "ls",
		Aliases: []string{"list"},
		Short:   "List the rules, one a line",
		Example: "  posthouse policy ls",
		Args:    cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			p, err := c.policy(cmd.Context())
			if err != nil {
				return err
			}
			if c.output == "json" {
				return printJSON(cmd.OutOrStdout(), p)
			}
			t := newTable(cmd.OutOrStdout(), "PATTERN", "SAYS")
			for i := range p.Rules {
				t.row(p.Rules[i].Pattern, says(&p.Rules[i]))
			}
			t.row("(default)", says(&p.Default))
			if err := t.flush(); err != nil || len(p.UserPolicy.Users) == 0 && p.DefaultUser == (model.UserCaps{}) {
				return err
			}
			fmt.Fprintln(cmd.OutOrStdout())
			t = newTable(cmd.OutOrStdout(), "USER", "MAY HAVE")
			for i := range p.UserPolicy.Users {
				t.row(p.UserPolicy.Users[i].Name, join(config.SaidOfUser(&p.UserPolicy.Users[i].UserCaps)))
			}
			t.row("(others)", join(config.SaidOfUser(&p.DefaultUser)))
			return t.flush()
		},
	}
}

func says(rule *model.Rule) string { return join(config.Said(rule)) }

func join(said []config.Statement) string {
	var parts []string
	for _, s := range said {
		if s.Field != "pattern" {
			parts = append(parts, s.String())
		}
	}
	return strings.Join(parts, ", ")
}

// policyFile is the flag for the file of a policy.
func policyFile(cmd *cobra.Command) *string {
	file := cmd.Flags().StringP("filename", "f", "", "file with the policy, YAML or JSON; - is standard input")
	cmd.MarkFlagRequired("filename")
	return file
}

func readPolicy(cmd *cobra.Command, file string) (*config.Policy, error) {
	if file == "-" {
		text, err := io.ReadAll(newInterruptible(cmd.Context(), cmd.InOrStdin()))
		if err != nil {
			return nil, fmt.Errorf("read the policy: %w", err)
		}
		return config.ReadPolicy("standard input", text)
	}
	text, err := os.ReadFile(file)
	if err != nil {
		return nil, fmt.Errorf("read the policy: %w", err)
	}
	return config.ReadPolicy(file, text)
}

func newPolicyDiff(c *common) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "diff -f FILE",
		Short: "Show what a file would change in the policy",
		Long: `Show what a file would change in the policy in force. Nothing is changed.

Exit codes: 0 there is no difference; 1 there is one; 2 they can't be compared.`,
		Example: "  posthouse policy diff -f policy.yaml",
		Args:    cobra.NoArgs,
	}
	file := policyFile(cmd)
	cmd.RunE = func(cmd *cobra.Command, _ []string) error {
		wanted, err := readPolicy(cmd, *file)
		if err != nil {
			return Exit(ExitUsage, err)
		}
		now, err := c.policy(cmd.Context())
		if err != nil {
			return Exit(ExitUsage, err)
		}
		list := admin.Differences(&now.Policy, &wanted.Policy)
		if len(list) == 0 {
			return nil
		}
		if err := printDifference(cmd.OutOrStdout(), c.output, now.Version, *file, list); err != nil {
			return Exit(ExitUsage, err)
		}
		return Exit(ExitFailed, errors.New("")) // it has been said
	}
	return cmd
}

func newPolicyApply(c *common) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "apply -f FILE",
		Short: "Put a policy in force, and show what that changes",
		Long: `Put the policy of a file in place of the one in force, the whole of it: a rule that is not in the file is gone. It holds at all nodes
when the command returns. Durable subscriptions that exist get the limits that it gives them for what they had asked for, within
seconds; the command shows which, and how many messages that costs them, and asks before it gives any up. --dry-run shows it and changes nothing.

A file looks like this. Each rule has a pattern, where * stands for one word between / or . and # at the end for any number:

` + policyExample() + `
What a rule does not say, the default says, and then what is built in. All that can be said:

  ` + wrap(fieldList(), 110, "\n  ") + `

and of a user, by its name: ` + strings.Join(config.UserFieldNames()[1:], ", ") + `. A subscription that would take its user above max-bytes gets what
is left, or is refused if that is next to nothing; a lower cap takes nothing away from those that exist.`,
		Example: `  posthouse policy apply -f policy.yaml --dry-run
  posthouse policy apply -f policy.yaml
  posthouse policy get | sed 's/max-age: 7d/max-age: 3d/' | posthouse policy apply -f -`,
		Args: cobra.NoArgs,
	}
	file := policyFile(cmd)
	dry := cmd.Flags().Bool("dry-run", false, "only show what it would change")
	yes := cmd.Flags().BoolP("yes", "y", false, "don't ask, also if messages are given up")
	cmd.RunE = func(cmd *cobra.Command, _ []string) error {
		wanted, err := readPolicy(cmd, *file)
		if err != nil {
			return err
		}
		var change admin.PolicyChange
		if !*yes || *dry {
			if change, err = c.admin.SetPolicy(cmd.Context(), admin.SetPolicyRequest{Policy: admin.PolicyDocument(*wanted), DryRun: true}); err != nil {
				return err
			}
		}
		if !*dry {
			if cost := costOf(&change); cost != "" {
				if ok, err := confirmed(cmd, false, "This gives up "+cost+" (--dry-run lists them). Apply it?"); !ok {
					return fmt.Errorf("this gives up %s (--dry-run lists them): %w", cost, err)
				}
			}
			if change, err = c.admin.SetPolicy(cmd.Context(), admin.SetPolicyRequest{Policy: admin.PolicyDocument(*wanted)}); err != nil {
				return err
			}
		}
		if c.output == "json" {
			return printJSON(cmd.OutOrStdout(), change)
		}
		return printPolicyChange(cmd.OutOrStdout(), &change)
	}
	return cmd
}

// costOf is what a change of the policy gives up at once; empty: nothing.
func costOf(change *admin.PolicyChange) string {
	lost, unknown := uint64(0), 0
	for i := range change.Subscriptions {
		s := &change.Subscriptions[i]
		if lost += s.Drops; s.Error != "" {
			unknown++
		}
	}
	for i := range change.DeadLetters {
		if w := &change.DeadLetters[i]; w.To == "" {
			lost += w.Messages
		}
	}
	switch {
	case unknown > 0:
		return fmt.Sprintf("%s messages, and of %d subscriptions nobody knows now how many", thousands(lost), unknown)
	case lost > 0:
		return thousands(lost) + " messages"
	}
	return ""
}

// policyExample is a policy that the tests read.
func policyExample() string {
	return `  default:
    default-max-age: 3d          # of subscriptions that name none
  addresses:
    - pattern: "orders/#"
      max-messages: 1000000      # the most that a subscription may ask for
      allow-reject: true
    - pattern: "jobs/*"
      distribution: balanced
  default-user:                  # what a user's durable subscriptions may take together
    max-subscriptions: 1000
  users:
    - name: billing
      max-bytes: 20GiB           # the sum of the max-bytes of its subscriptions
`
}

func fieldList() []string {
	var names []string
	for _, f := range model.Fields() {
		names = append(names, f.Name)
	}
	return names
}

// wrap joins words with commas into lines that are no longer than width.
func wrap(words []string, width int, newline string) string {
	var b strings.Builder
	length := 0
	for i, word := range words {
		if i > 0 {
			b.WriteByte(',')
			if length += len(word) + 2; length > width {
				b.WriteString(newline)
				length = len(word)
			} else {
				b.WriteByte(' ')
			}
		}
		b.WriteString(word)
	}
	return b.String()
}

func newPolicyExplain(c *common) *cobra.Command {
	return &cobra.Command{
		Use:     "explain ADDRESS",
		Short:   "Say which rule counts for an address, and why",
		Long:    "Say which rule counts for an address, where each thing that holds there comes from (that rule, the default, or what is built in), and which\nlimits a new subscription there would get.",
		Example: "  posthouse policy explain orders/eu/new",
		Args:    cobra.ExactArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			e, err := c.admin.Explain(cmd.Context(), admin.ExplainRequest{Address: args[0]})
			if err != nil {
				return err
			}
			if c.output == "json" {
				return printJSON(cmd.OutOrStdout(), e)
			}
			return printExplanation(cmd.OutOrStdout(), &e)
		},
	}
}

func newPolicyUsers(c *common) *cobra.Command {
	return &cobra.Command{
		Use:   "users",
		Short: "List what users take of their caps",
		Long: `List how many durable subscriptions each user has, and how much all their backlogs together may hold (the sum of their max-bytes), beside what the policy allows it
(max-subscriptions and max-bytes, in users and default-user). Who is nearest to a cap comes first: the next subscription gets what is left, or is refused.`,
		Example: "  posthouse policy users\n  posthouse policy users --output json | jq '.[] | select(.subscriptions > 0)'",
		Args:    cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			all, err := c.admin.Users(cmd.Context())
			if err != nil {
				return err
			}
			if c.output == "json" {
				return printJSON(cmd.OutOrStdout(), all)
			}
			t := newTable(cmd.OutOrStdout(), "USER", "SUBSCRIPTIONS", "OF", "BACKLOGS MAY HOLD", "OF")
			for _, u := range all {
				t.row(u.Name, thousands(u.Subscriptions), capText(u.Caps.MaxSubscriptions, thousands), sizeText(u.MaxBytes), capText(u.Caps.MaxBytes, config.FormatSize))
			}
			return t.flush()
		},
	}
}

// capText is a cap, which may be missing.
func capText(most int64, text func(int64) string) string {
	if most == 0 {
		return "any"
	}
	return text(most)
}

func sizeText(n int64) string {
	if n == admin.NoLimit {
		return "any"
	}
	return config.FormatSize(n)
}
