package cli

import (
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/human"
)

// confirmation guards a command that destroys something. All such commands behave alike:
//
//   - --dry-run prints the preview, and changes nothing.
//   - --yes proceeds without a preview.
//   - Otherwise the command lists its losses, if it has any, and asks on the terminal. Without a terminal it fails.
type confirmation struct {
	cmd         *cobra.Command
	yes, dryRun bool
}

// preview is what a command would do.
type preview struct {
	// losses complete the words "this command", as in "drops 3 messages of billing". Their names need not be escaped.
	losses []string
	// print prints the result of --dry-run.
	print func() error
}

// newConfirmation adds --yes and --dry-run to cmd.
func newConfirmation(cmd *cobra.Command) *confirmation {
	c := &confirmation{cmd: cmd}
	cmd.Flags().BoolVarP(&c.yes, "yes", "y", false, "do not ask for confirmation")
	cmd.Flags().BoolVar(&c.dryRun, "dry-run", false, "show the effect, and change nothing")
	return c
}

// proceed reports whether the command may make its change. If not, the command must return err, which is nil after a dry run.
func (c *confirmation) proceed(getPreview func() (preview, error)) (ok bool, err error) {
	if c.yes && !c.dryRun {
		return true, nil
	}
	p, err := getPreview()
	switch {
	case err != nil:
		return false, err
	case c.dryRun:
		return false, p.print()
	case len(p.losses) == 0:
		return true, nil
	case asTerminal(c.cmd.InOrStdin()) == nil:
		return false, usage("this command%s\nnothing was changed: not a terminal; pass --yes to confirm", listLosses(p.losses))
	case !promptYesNo(stdin(c.cmd), c.cmd.ErrOrStderr(), "This command"+listLosses(p.losses)+"\nContinue?"):
		return false, errors.New("nothing was changed")
	}
	return true, nil
}

// maxLosses limits the losses that a question lists. --dry-run lists all.
const maxLosses = 20

// listLosses returns the text that follows "this command".
func listLosses(losses []string) string {
	if len(losses) == 1 {
		return " " + human.Escape(losses[0]) + "."
	}
	shown := slices.Clone(losses[:min(len(losses), maxLosses)])
	if more := len(losses) - len(shown); more > 0 {
		shown = append(shown, "has "+human.Count(more)+" more such effects, which --dry-run lists")
	}
	var text strings.Builder
	text.WriteString(":")
	for _, loss := range shown {
		text.WriteString("\n  - " + human.Escape(loss))
	}
	return text.String()
}

// previewOf returns the preview of a command whose dry run has nothing to show but its losses. result is the JSON output.
func (c *common) previewOf(result any, losses ...string) preview {
	return preview{losses, func() error {
		return printResult(c.out, result, func(w io.Writer, _ any) {
			for _, loss := range losses {
				fmt.Fprintf(w, "this command %s\n", human.Escape(loss))
			}
			if len(losses) == 0 {
				fmt.Fprintln(w, "this command loses nothing")
			}
			fmt.Fprintln(w, "dry run: nothing was changed")
		})
	}}
}

// dryRunResult is the JSON output of a dry run for which the admin API has none.
type dryRunResult struct {
	DryRun bool     `json:"dryRun"`
	Losses []string `json:"losses"`
}

// previewLosses is previewOf with a dryRunResult.
func (c *common) previewLosses(losses ...string) preview {
	return c.previewOf(dryRunResult{DryRun: true, Losses: append([]string{}, losses...)}, losses...)
}

// newRemove completes cmd as a command that calls remove after confirmation. loss and done are formats for its argument.
func newRemove(c *common, cmd *cobra.Command, loss, done string, remove func(context.Context, string) (any, error)) *cobra.Command {
	confirm := newConfirmation(cmd)
	cmd.Aliases, cmd.Args = []string{"remove", "delete"}, cobra.ExactArgs(1)
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		if ok, err := confirm.proceed(func() (preview, error) { return c.previewLosses(fmt.Sprintf(loss, args[0])), nil }); !ok {
			return err
		}
		removed, err := remove(cmd.Context(), args[0])
		if err != nil {
			return err
		}
		return c.out.printf(removed, done, human.Escape(args[0]))
	}
	return cmd
}
