// Package configure implements the commands that manage a cluster's configuration with a manifest file, and the policy commands.
package configure

import (
	"context"
	"errors"
	"fmt"
	"io"
	"path/filepath"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/command"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/exit"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/output"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/human"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/loss"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/manifest"
	"github.com/posthouse/posthouse/router/common/textfile"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// Commands returns the export, diff, apply, delete, schema and policy commands.
func Commands(env *command.Env) []*cobra.Command {
	diff := newDiff(env)
	commands := env.UseAdminAPI(newExport(env), diff, newApply(env), newDelete(env), newPolicy(env))
	reserveExitCode(diff)
	return append(commands, newSchema())
}

func newExport(env *command.Env) *cobra.Command {
	var onlyPolicy bool
	read := func(ctx context.Context) (admin.Manifest, error) {
		if !onlyPolicy {
			return env.Admin.Manifest(ctx)
		}
		policy, err := env.Admin.Policy(ctx)
		return admin.PolicyManifest(policy), err
	}
	cmd := &cobra.Command{
		Use:   "export",
		Short: "Print the cluster's configuration as a manifest for apply",
		Long: `Print the policy, roles, issuers, users, grants, subscriptions, queues, brokers and broker rules as a manifest, which is the
file that "posthouse apply" reads. The manifest includes a subscription or queue only if an operator created it or set its
limits. The command needs the role administrator.

Secrets are not printed. Each secret is replaced by a reference to an optional environment variable, such as
USER_BILLING_PASSWORD. Set these variables when you apply the manifest to another cluster.

With --policy, the role monitor is enough. The output then includes the policy's version, so "apply" refuses the file if the
policy has changed since the export. To overwrite the policy in any case, remove the version line.`,
		Example:     "  posthouse export > manifest.yaml\n  posthouse export --policy > policy.yaml",
		Annotations: map[string]string{command.AcceptsYAML: "yes"},
		Args:        cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			m, err := read(cmd.Context())
			if err != nil {
				return err
			}
			if env.Out.Format != "json" {
				_, err = io.WriteString(cmd.OutOrStdout(), manifest.Format(&m))
				return err
			}
			document, err := manifest.JSON(&m)
			if err != nil {
				return err
			}
			return output.JSON(cmd.OutOrStdout(), document)
		},
	}
	cmd.Flags().BoolVar(&onlyPolicy, "policy", false, "print only the policy, with its version")
	return cmd
}

func newSchema() *cobra.Command {
	return &cobra.Command{
		Use:   "schema",
		Short: "Print the JSON Schema of a manifest",
		Long: `Print the JSON Schema of a manifest. Editors use it for completion and checks if the manifest begins with this line:

  # yaml-language-server: $schema=manifest.schema.json`,
		Example: "  posthouse schema > manifest.schema.json",
		Args:    cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			_, err := cmd.OutOrStdout().Write(manifest.Schema())
			return err
		},
	}
}

// errDiffers is returned by diff when there are differences. The text is empty, because the printed diff says enough.
var errDiffers = errors.New("")

// reserveExitCode makes cmd exit with 1 only for errDiffers, and with 2 for any other error, as diff(1) does.
func reserveExitCode(cmd *cobra.Command) {
	run := cmd.RunE
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		err := run(cmd, args)
		if err != nil && !errors.Is(err, errDiffers) {
			return exit.With(exit.Usage, err)
		}
		return err
	}
}

func newDiff(env *command.Env) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "diff -f FILE",
		Short: "Show what apply would change",
		Long: `Validate a manifest, and show field by field what "posthouse apply" would change, and which messages the change would drop.
If a secret differs, the command reports the difference, but does not show the secret.

The command needs the role administrator. The role monitor is enough if the manifest contains only the policy, with up to
about 1,000 rules.

Exits with 0 if nothing would change, 1 if something would change, and 2 on an error.`,
		Example: "  posthouse diff -f manifest.yaml\n  posthouse diff -f manifest.yaml --prune",
		Args:    cobra.NoArgs,
	}
	in := newInput(env, cmd)
	cmd.RunE = func(cmd *cobra.Command, _ []string) error {
		if err := in.read(cmd); err != nil {
			return err
		}
		result, closed, err := in.preview(cmd.Context())
		if err != nil {
			return err
		}
		if err := report(env, cmd, &result, printDiff, closed...); err != nil {
			return err
		}
		if slices.ContainsFunc(result.Changes, isChange) {
			return errDiffers
		}
		return nil
	}
	return cmd
}

func isChange(c admin.Change) bool { return c.Action != admin.ActionUnchanged }

func newApply(env *command.Env) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "apply -f FILE",
		Short: "Change the cluster's configuration to match a manifest",
		Long: `Create or update the policy, roles, issuers, users, grants, subscriptions, queues, brokers and broker rules that a manifest
describes. A manifest is a YAML or JSON file. The whole file is validated before anything changes. Applying the same
manifest again changes nothing, and disconnects no clients.

The command asks for confirmation before it lowers a limit, drops messages, closes connections, or deletes an object that
holds messages or credentials. It needs the role administrator.

` + example + `
A section that you omit from the manifest is left unchanged in the cluster. A field that you omit from an entry becomes
unset. The section "policies" replaces all policy rules; "posthouse policy --help" has an example.

With --prune, the command also deletes the objects that are missing from the sections that the manifest contains. It never
deletes a queue, a subscription that a client has created, the user who applies the manifest, the last administrator, or the
revocation of a certificate.

"posthouse export" prints a manifest to start from, and "posthouse schema" describes every field.`,
		Example: `  posthouse apply -f manifest.yaml
  posthouse apply -f manifest.yaml --prune --dry-run
  posthouse export | posthouse --context staging apply -f -`,
		Args: cobra.NoArgs,
	}
	in := newInput(env, cmd)
	confirm := command.NewConfirmation(cmd)
	cmd.RunE = func(cmd *cobra.Command, _ []string) error {
		if err := in.read(cmd); err != nil {
			return err
		}
		var previewed admin.ApplyResult
		if ok, err := confirm.Proceed(func() (_ command.Preview, err error) {
			var closed []string
			previewed, closed, err = in.preview(cmd.Context())
			return command.Preview{
				Losses: append(loss.OfManifest(&previewed), closed...),
				Print:  func() error { return report(env, cmd, &previewed, printChanges, closed...) },
				Drops:  loss.ManifestDrops(&previewed),
				Recount: func() (uint64, error) {
					now, err := in.send(cmd.Context(), admin.ApplyRequest{DryRun: true})
					return loss.ManifestDrops(&now), err
				},
			}, err
		}); !ok {
			return err
		}
		// The user has confirmed only the previewed changes, so send their fingerprint (Plan). The cluster refuses the request if
		// applying the manifest would now make different changes.
		result, err := in.send(cmd.Context(), admin.ApplyRequest{Plan: previewed.Plan})
		if err != nil {
			return err
		}
		if err := report(env, cmd, &result, printChanges); err != nil || result.Error == "" {
			return err
		}
		return fmt.Errorf("%s\nthe file was applied only in part; it is safe to apply it again", result.Error)
	}
	return cmd
}

// example is the manifest in the help of apply. A test applies this manifest.
const example = `  roles:
    - name: billing
      receive: ["orders/#"]
  users:
    - name: billing
      roles: [billing]
      password: {env: BILLING_PASSWORD}   # or {file: secrets/billing}
  subscriptions:
    - name: invoices
      owner: billing
      address: "orders/#"
      max-messages: 50000
`

// input holds the manifest that diff or apply reads, and the related flags.
type input struct {
	env   *command.Env
	path  string
	prune bool
	file  *manifest.File // set by read
}

func newInput(env *command.Env, cmd *cobra.Command) *input {
	in := &input{env: env}
	cmd.Flags().StringVarP(&in.path, "filename", "f", "", "the manifest, YAML or JSON; - reads standard input")
	_ = cmd.MarkFlagRequired("filename") // fails only for an unknown flag
	cmd.Flags().BoolVar(&in.prune, "prune", false, "also delete objects that are missing from the sections that the manifest contains")
	return in
}

func (in *input) read(cmd *cobra.Command) (err error) {
	name := in.path
	var data []byte
	if in.path == "-" {
		name = "standard input"
		data, err = textfile.ReadAll(name, output.Stdin(cmd), textfile.MaxBytes)
	} else {
		data, err = textfile.Read(in.path)
	}
	if err != nil {
		return fmt.Errorf("read the manifest: %w", err)
	}
	in.file, err = manifest.Read(name, data, filepath.Dir(in.path))
	return err
}

// preview returns the result of a dry run, and describes the connections that the changes would close.
func (in *input) preview(ctx context.Context) (result admin.ApplyResult, closed []string, err error) {
	result, err = in.send(ctx, admin.ApplyRequest{DryRun: true})
	if err != nil {
		return result, nil, err
	}
	closed, err = loss.OfLogins(ctx, in.env.Admin, loss.ManifestLogins(&result)...)
	return result, closed, err
}

// send sends req with the manifest. A file that is already known to be invalid is sent as a dry run, so that one error can list
// the cluster's objections too. If the manifest has any problem, nothing is changed.
func (in *input) send(ctx context.Context, req admin.ApplyRequest) (admin.ApplyResult, error) {
	req.Manifest = in.file.Manifest
	req.Prune = in.prune
	req.DryRun = req.DryRun || !in.file.Valid()
	result, err := in.env.Admin.Apply(ctx, req)
	if problems := in.file.Explain(result.Problems); len(problems) > 0 {
		return result, in.invalid(problems, in.env.Target.ExplainAPI(err))
	}
	if _, isRefusal := errors.AsType[*admin.Error](err); err != nil && !isRefusal && !req.DryRun {
		// Do not wrap err. Env.UseAdminAPI calls ExplainAPI on every command's error, and ExplainAPI could recognize the wrapped
		// error and discard the advice added here.
		return result, errors.New(in.env.Target.ExplainAPI(err).Error() +
			"\nthe file may have been applied, in whole or in part; it is safe to apply it again")
	}
	return result, err
}

// invalid returns the error for a manifest with problems, and also prints the problems if the output is JSON. If the cluster
// could not validate the manifest, unchecked says why.
func (in *input) invalid(problems []manifest.Problem, unchecked error) error {
	var text strings.Builder
	fmt.Fprintf(&text, "the manifest has %s; nothing was changed", human.Plural(len(problems), "problem"))
	for _, problem := range problems {
		text.WriteString("\n" + human.Escape(problem.String()))
	}
	if unchecked != nil {
		fmt.Fprintf(&text, "\nthere may be more, because the cluster has not checked it: %v", unchecked)
	}
	if in.env.Out.Format == "json" {
		if err := output.JSON(in.env.Out.Stdout, map[string]any{"problems": problems}); err != nil {
			return err
		}
	}
	return errors.New(text.String())
}
