package configure

import (
	"fmt"
	"io"
	"slices"

	"github.com/spf13/cobra"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/command"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/output"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/human"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/loss"
	"github.com/posthouse/posthouse/router/common/auth"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// outcome is the output of the commands diff and apply. Losses describes what applying the manifest drops or destroys.
type outcome struct {
	*admin.ApplyResult
	Losses []string `json:"losses"`
}

// report prints the result's warnings to standard error. It then prints the result itself, either with printText or as JSON.
func report(env *command.Env, cmd *cobra.Command, result *admin.ApplyResult, printText func(io.Writer, outcome), moreLosses ...string) error {
	warnings := slices.Concat(result.Warnings, result.Effect.Warnings)
	for _, name := range result.Effect.UnknownUsers {
		warnings = append(warnings, fmt.Sprintf("%q has caps, but is not a user; give its entry roles to create it", name))
	}
	for _, warning := range warnings {
		fmt.Fprintln(cmd.ErrOrStderr(), "warning:", human.Escape(warning))
	}
	losses := append([]string{}, loss.OfManifest(result)...)
	return output.Print(env.Out, outcome{result, append(losses, moreLosses...)}, printText)
}

func title(c admin.Change) string {
	if c.Owner != "" && c.Owner != auth.Anonymous {
		return human.Escape(fmt.Sprintf("%s %s (owner %s)", c.Kind, c.Name, c.Owner))
	}
	return human.Escape(c.Kind + " " + c.Name)
}

// printChanges prints a line for each object, as kubectl apply does.
func printChanges(w io.Writer, o outcome) {
	for _, c := range o.Changes {
		switch {
		case c.Pending:
			fmt.Fprintf(w, "%s pending (to be %s)\n", title(c), c.Action)
		case o.DryRun:
			fmt.Fprintf(w, "%s %s (dry run)\n", title(c), c.Action)
		default:
			fmt.Fprintf(w, "%s %s\n", title(c), c.Action)
		}
	}
	printEffect(w, o)
}

// printDiff prints the objects that change, with their old and new fields.
func printDiff(w io.Writer, o outcome) {
	marks := map[string]string{admin.ActionCreated: "+", admin.ActionChanged: "~", admin.ActionDeleted: "-"}
	for _, c := range o.Changes {
		if !isChange(c) {
			continue
		}
		fmt.Fprintf(w, "%s %s\n", marks[c.Action], title(c))
		for _, f := range c.Fields {
			if f.From != "" {
				fmt.Fprintf(w, "-     %s: %s\n", f.Name, human.Escape(f.From))
			}
			if f.To != "" {
				fmt.Fprintf(w, "+     %s: %s\n", f.Name, human.Escape(f.To))
			}
		}
	}
	printEffect(w, o)
}

// printEffect prints what the changes do to stored messages.
func printEffect(w io.Writer, o outcome) {
	if o.DryRun {
		printLimitsChanges(w, &o.Effect)
		printPendingDeadLetters(w, &o.Effect)
	}
	// Print the losses even if this is not a dry run, because a user who passed --yes has not seen them in a prompt.
	for _, text := range o.Losses {
		fmt.Fprintf(w, "applying the file %s\n", human.Escape(text))
	}
}
