package configure

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"strings"

	"github.com/spf13/cobra"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/command"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/exit"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/output"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/config"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/human"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/loss"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/admin"
)

func newPolicy(env *command.Env) *cobra.Command {
	return command.Group(&cobra.Command{
		Use:     "policy",
		Aliases: []string{"policies"},
		Short:   "Show, change and explain the address policy",
		Long: `The policy sets the type, distribution and limits of addresses, by pattern. It is the same on all nodes.
If several rules match an address, the most specific one applies.`,
		Example: "  posthouse policy get > policy.yaml\n  posthouse policy apply -f policy.yaml --dry-run",
	}, newPolicyGet(env), newPolicyList(env), newPolicyDiff(env), newPolicyApply(env), newPolicyExplain(env), newPolicyUsers(env),
		newPolicyRetention(env))
}

func newPolicyGet(env *command.Env) *cobra.Command {
	return &cobra.Command{
		Use:   "get",
		Short: "Print the current policy as a file that can be applied",
		Long: `Print the current policy. The output includes its version, so "apply" refuses the file if the policy has changed since.
Remove the version line to overwrite any policy.`,
		Example:     "  posthouse policy get > policy.yaml\n  posthouse policy get -o json | jq '.policies[].pattern'",
		Annotations: map[string]string{command.AcceptsYAML: "yes"},
		Args:        cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			p, err := env.Admin.Policy(cmd.Context())
			if err != nil {
				return err
			}
			if env.Out.Format == "json" {
				return output.JSON(cmd.OutOrStdout(), p)
			}
			return config.WritePolicy(cmd.OutOrStdout(), &p)
		},
	}
}

func newPolicyList(env *command.Env) *cobra.Command {
	return &cobra.Command{
		Use:     "ls",
		Aliases: []string{"list"},
		Short:   "List the rules, one per line",
		Example: "  posthouse policy ls",
		Args:    cobra.NoArgs,
		RunE: command.RunAndPrint(env, func(ctx context.Context, _ []string) (admin.PolicyDocument, error) {
			return env.Admin.Policy(ctx)
		}, printRules),
	}
}

func printRules(w io.Writer, p admin.PolicyDocument) {
	t := output.NewTable(w, "PATTERN", "SETTINGS")
	for _, rule := range p.Rules {
		t.Row(rule.Pattern, entriesText(rule.Entries()))
	}
	t.Row("(default)", entriesText(p.Default.Entries()))
	t.Flush()
	if len(p.Users) == 0 && p.DefaultUser == (model.UserCaps{}) {
		return
	}
	fmt.Fprintln(w)
	t = output.NewTable(w, "USER", "CAPS")
	for _, user := range p.Users {
		t.Row(user.Name, entriesText(user.UserCaps.Entries()))
	}
	t.Row("(others)", entriesText(p.DefaultUser.Entries()))
	t.Flush()
}

func entriesText(entries []model.Entry) string {
	var parts []string
	for _, s := range entries {
		if s.Field != "pattern" {
			parts = append(parts, config.FormatEntry(s))
		}
	}
	return strings.Join(parts, ", ")
}

// policyFileFlag declares the required --filename flag.
func policyFileFlag(cmd *cobra.Command) *string {
	file := cmd.Flags().StringP("filename", "f", "", "policy file, YAML or JSON; - reads standard input")
	_ = cmd.MarkFlagRequired("filename") // fails only for an unknown flag
	return file
}

func readPolicy(cmd *cobra.Command, file string) (*admin.PolicyDocument, error) {
	var text []byte
	var err error
	if file == "-" {
		file = "standard input"
		text, err = io.ReadAll(output.Stdin(cmd))
	} else {
		text, err = os.ReadFile(file)
	}
	if err != nil {
		return nil, fmt.Errorf("read the policy: %w", err)
	}
	return config.ReadPolicy(file, text)
}

func newPolicyDiff(env *command.Env) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "diff -f FILE",
		Short: "Compare a file with the current policy",
		Long: `Compare a file with the current policy, without changing anything.
Exits with 0 if they are equal, 1 if they differ, and 2 on an error.`,
		Example: "  posthouse policy diff -f policy.yaml",
		Args:    cobra.NoArgs,
	}
	file := policyFileFlag(cmd)
	cmd.RunE = func(cmd *cobra.Command, _ []string) error {
		wanted, err := readPolicy(cmd, *file)
		if err != nil {
			return exit.With(exit.Usage, err)
		}
		current, err := env.Admin.Policy(cmd.Context())
		if err != nil {
			return exit.With(exit.Usage, err)
		}
		list := admin.Differences(&current.Policy, &wanted.Policy)
		if len(list) == 0 {
			return env.Out.Printf([]admin.PolicyDifference{}, "")
		}
		err = output.Print(env.Out, list, func(w io.Writer, list []admin.PolicyDifference) {
			fmt.Fprintf(w, "--- current policy, version %s\n+++ %s\n", current.Version, human.Escape(*file))
			writeDifference(w, list)
		})
		if err != nil {
			return exit.With(exit.Usage, err)
		}
		return exit.With(exit.Failed, errors.New("")) // the diff is the message
	}
	return cmd
}

func newPolicyApply(env *command.Env) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "apply -f FILE",
		Short: "Apply a policy and show what it changes",
		Long: `Replace the whole policy with the one in a file; rules that the file lacks are removed. When the command returns, all
nodes use the new policy. Existing subscriptions get their new limits within seconds. The command lists them, and asks
before it lowers one, drops messages, deletes a history, ends a queue, or makes addresses discard messages that have no
receiver. --dry-run shows the effect and changes nothing.

In a pattern, * matches one word between / or . separators, and a final # matches any number of words.
Separators must match exactly, so jobs/# does not match jobs.x. Example:

` + policyExample + `
A field that a rule omits comes from "default", and then from the built-in defaults. The fields of a rule are:
  ` + wrap(model.FieldNames(), 110, "\n  ") + `

The fields of a user are name, ` + strings.Join(model.UserFieldNames()[1:], ", ") + `.
A new subscription that would exceed its user's max-bytes gets the remainder, or is refused if too little remains.
Lowering a cap does not affect existing subscriptions.`,
		Example: `  posthouse policy apply -f policy.yaml --dry-run
  posthouse policy apply -f policy.yaml
  posthouse policy get | sed 's/max-age: 7d/max-age: 3d/' | posthouse policy apply -f -`,
		Args: cobra.NoArgs,
	}
	file := policyFileFlag(cmd)
	confirm := command.NewConfirmation(cmd)
	cmd.RunE = func(cmd *cobra.Command, _ []string) error {
		wanted, err := readPolicy(cmd, *file)
		if err != nil {
			return err
		}
		if ok, err := confirm.Proceed(func() (command.Preview, error) {
			change, err := env.Admin.SetPolicy(cmd.Context(), admin.SetPolicyRequest{Policy: *wanted, DryRun: true})
			losses := loss.OfPolicy(&change)
			if len(losses) > 0 {
				wanted.Version = change.Version // the confirmation does not cover a change that comes after the preview
			}
			return command.Preview{
				Losses: losses,
				Print:  func() error { return reportPolicyChange(env, cmd, &change) },
				Drops:  loss.PolicyDrops(&change),
				Recount: func() (uint64, error) {
					now, err := env.Admin.SetPolicy(cmd.Context(), admin.SetPolicyRequest{Policy: *wanted, DryRun: true})
					return loss.PolicyDrops(&now), err
				},
			}, err
		}); !ok {
			return err
		}
		change, err := env.Admin.SetPolicy(cmd.Context(), admin.SetPolicyRequest{Policy: *wanted})
		if err != nil {
			return err
		}
		return reportPolicyChange(env, cmd, &change)
	}
	return cmd
}

// reportPolicyChange prints a change with its warnings.
func reportPolicyChange(env *command.Env, cmd *cobra.Command, change *admin.PolicyChange) error {
	for _, warning := range change.Warnings {
		fmt.Fprintln(cmd.ErrOrStderr(), "warning:", warning)
	}
	for _, name := range change.UnknownUsers {
		fmt.Fprintf(cmd.ErrOrStderr(), "warning: the policy has caps for %q, which is not a user; see `posthouse user ls`\n", name)
	}
	return output.Print(env.Out, change, printPolicyChange)
}

// policyExample is the example in the help text. A test checks that it is valid.
const policyExample = `  default:
    default-max-age: 3d          # for subscriptions that request none
  policies:
    - pattern: "orders/#"
      max-messages: 1000000      # the maximum that a subscription may request
      allow-reject: true
    - pattern: "jobs/*"
      distribution: balanced
  default-user:                  # caps on all durable subscriptions of one user
    max-subscriptions: 1000
  users:
    - name: billing
      max-bytes: 20GiB           # the sum of the max-bytes of its subscriptions
`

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

func newPolicyExplain(env *command.Env) *cobra.Command {
	return &cobra.Command{
		Use:   "explain ADDRESS",
		Short: "Show which rule applies to an address, and why",
		Long: `Show which rule applies to an address, the source of each setting (the rule, the default, or built in), its
namespace and shard, and the limits that a new subscription would get.`,
		Example: "  posthouse policy explain orders/eu/new",
		Args:    cobra.ExactArgs(1),
		RunE: command.RunAndPrint(env, func(ctx context.Context, args []string) (admin.Explanation, error) {
			return env.Admin.Explain(ctx, admin.ExplainRequest{Address: args[0]})
		}, printExplanation),
	}
}

func newPolicyUsers(env *command.Env) *cobra.Command {
	return &cobra.Command{
		Use:   "users",
		Short: "List each user's usage and caps",
		Long: `List each user's number of durable subscriptions and queues, and the sum of their max-bytes, next to the user's caps
(max-subscriptions and max-bytes in "users" and "default-user"). Users nearest to a cap come first.
"posthouse user show" lists all resources of one user.`,
		Example: "  posthouse policy users\n  posthouse policy users --output json | jq '.[] | select(.subscriptions > 0)'",
		Args:    cobra.NoArgs,
		RunE: command.RunAndPrint(env, func(ctx context.Context, _ []string) ([]admin.Usage, error) {
			return env.Admin.Usage(ctx)
		}, printUsers),
	}
}

func printUsers(w io.Writer, all []admin.Usage) {
	t := output.NewTable(w, "USER", "SUBSCRIPTIONS", "CAP", "MAX-BYTES", "CAP")
	for _, u := range all {
		t.Row(u.Name, human.Count(u.Subscriptions), capText(u.Caps.MaxSubscriptions, human.Count), output.Size(u.MaxBytes),
			capText(u.Caps.MaxBytes, config.FormatSize))
	}
	t.Flush()
}

// capText formats a cap; 0 means no cap.
func capText(limit int64, text func(int64) string) string {
	if limit == 0 {
		return "any"
	}
	return text(limit)
}
