package command

import (
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/exit"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/output"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/human"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/loss"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// Confirmation guards a command that destroys something. All such commands behave alike:
//
//   - --dry-run prints the preview, and changes nothing.
//   - --yes proceeds without a preview.
//   - Otherwise the command lists its losses, if it has any, and asks on the terminal. Without a terminal it fails.
//   - If it would drop far more messages by the time of the answer, it asks again.
type Confirmation struct {
	cmd         *cobra.Command
	Yes, DryRun bool // the values of --yes and --dry-run
}

// Preview is what a command would do.
type Preview struct {
	// Losses complete the words "this command", as in "drops 3 messages of billing". Their names need not be escaped.
	Losses []string
	// Print prints the result of --dry-run.
	Print func() error

	// Drops is the number of messages that the losses name. Recount, if set, returns that number as it is now. A command
	// needs them if its request cannot bound what it drops.
	Drops   uint64
	Recount func() (uint64, error)
}

// NewConfirmation adds --yes and --dry-run to cmd.
func NewConfirmation(cmd *cobra.Command) *Confirmation {
	c := NewConfirmationWithoutDryRun(cmd)
	cmd.Flags().BoolVar(&c.DryRun, "dry-run", false, "show the effect, and change nothing")
	return c
}

// NewConfirmationWithoutDryRun adds only --yes, for a command that cannot preview all that it does.
func NewConfirmationWithoutDryRun(cmd *cobra.Command) *Confirmation {
	c := &Confirmation{cmd: cmd}
	cmd.Flags().BoolVarP(&c.Yes, "yes", "y", false, "do not ask for confirmation")
	return c
}

// Proceed reports whether the command may make its change. If not, the command must return err, which is nil after a
// dry run.
func (c *Confirmation) Proceed(getPreview func() (Preview, error)) (ok bool, err error) {
	if c.Yes && !c.DryRun {
		return true, nil
	}
	p, err := getPreview()
	switch {
	case err != nil:
		return false, err
	case c.DryRun:
		return false, p.Print()
	case len(p.Losses) == 0:
		return true, nil
	case output.Terminal(c.cmd.InOrStdin()) == nil:
		return false, exit.Usagef("this command%s\nnothing was changed: not a terminal; pass --yes to confirm", ListLosses(p.Losses))
	case !output.PromptYesNo(output.Stdin(c.cmd), c.cmd.ErrOrStderr(), "This command"+ListLosses(p.Losses)+"\nContinue?"):
		return false, errors.New("nothing was changed")
	case p.Recount == nil:
		return true, nil
	}
	drops, err := p.Recount()
	if err != nil {
		return false, err
	}
	if loss.ExceedsConfirmed(drops, p.Drops) {
		fmt.Fprintln(c.cmd.ErrOrStderr(), "A backlog has grown since the question.")
		return c.Proceed(getPreview)
	}
	return true, nil
}

// maxLosses limits the losses that a question lists. --dry-run lists all.
const maxLosses = 20

// ListLosses returns the text that follows "this command".
func ListLosses(losses []string) string {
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

// PreviewOf returns the preview of a command whose dry run has nothing to show but its losses. result is the JSON
// output.
func (env *Env) PreviewOf(result any, losses ...string) Preview {
	return Preview{Losses: losses, Print: func() error {
		return output.Print(env.Out, result, func(w io.Writer, _ any) {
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

// PreviewLosses is PreviewOf with a dryRunResult.
func (env *Env) PreviewLosses(losses ...string) Preview {
	return env.PreviewOf(dryRunResult{DryRun: true, Losses: append([]string{}, losses...)}, losses...)
}

// NewRemove completes cmd as a command that calls remove after confirmation. loss and done are formats for its
// argument.
func NewRemove(env *Env, cmd *cobra.Command, loss, done string,
	remove func(context.Context, admin.DeleteRequest) (any, error)) *cobra.Command {
	confirm := NewConfirmation(cmd)
	cmd.Aliases, cmd.Args = []string{"remove", "delete"}, cobra.ExactArgs(1)
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		if ok, err := confirm.Proceed(func() (Preview, error) {
			_, err := remove(cmd.Context(), admin.DeleteRequest{Name: args[0], DryRun: true})
			return env.PreviewLosses(fmt.Sprintf(loss, args[0])), err
		}); !ok {
			return err
		}
		removed, err := remove(cmd.Context(), admin.DeleteRequest{Name: args[0]})
		if err != nil {
			return err
		}
		return env.Out.Printf(removed, done, human.Escape(args[0]))
	}
	return cmd
}
