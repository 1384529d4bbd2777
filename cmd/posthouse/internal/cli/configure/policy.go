package configure

import (
	"context"
	"fmt"
	"io"
	"strings"

	"github.com/spf13/cobra"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/command"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/output"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/config"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/human"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/admin"
)

func newPolicy(env *command.Env) *cobra.Command {
	return command.Group(&cobra.Command{
		Use:     "policy",
		Aliases: []string{"policies"},
		Short:   "Show and explain the address policy",
		Long: `The policy sets the type, distribution and limits of addresses, by pattern. It is the same on all nodes.
If several rules match an address, the most specific one applies. In a pattern, * matches one word between / or .
separators, and a final # matches any number of words. Separators must match exactly, so jobs/# does not match jobs.x.

"posthouse apply" changes the policy. In a manifest, the policy looks like this:

` + policyExample + `
A field that a rule omits comes from "default", and then from the built-in defaults. "posthouse policy explain" lists all fields.`,
		Example: `  posthouse policy explain orders/eu/new
  posthouse export --policy > policy.yaml
  posthouse apply -f policy.yaml --dry-run`,
	}, newPolicyList(env), newPolicyExplain(env), newPolicyUsers(env), newPolicyRetention(env))
}

// policyExample is the example in the help text. A test checks that the example is valid.
const policyExample = `  default:
    max-bytes: 20GiB             # the maximum for any subscription or queue
  policies:
    - pattern: "orders/#"
      type: topic
      default-max-age: 3d        # for subscriptions that request none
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

func newPolicyList(env *command.Env) *cobra.Command {
	return &cobra.Command{
		Use:     "ls",
		Aliases: []string{"list"},
		Short:   "List the policy's rules, one per line",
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
			parts = append(parts, s.Field+": "+s.Text)
		}
	}
	return strings.Join(parts, ", ")
}

func newPolicyExplain(env *command.Env) *cobra.Command {
	return &cobra.Command{
		Use:   "explain ADDRESS",
		Short: "Show which rule applies to an address, and why",
		Long: `Show which policy rule applies to an address, and where each setting comes from: the rule, the policy's default, or the built-in
default. The command also shows the address's namespace and shard, and the limits that a new subscription would get.`,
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
