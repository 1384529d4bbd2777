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

// Confirmation guards a destructive command, so that all such commands behave alike:
//
//   - --dry-run prints what the command would do (its Preview), and changes nothing.
//   - --yes proceeds without a preview.
//   - Otherwise, if the preview lists losses (effects such as dropped messages), the command shows them and prompts on the
//     terminal. Without a terminal, the command fails.
//   - Backlogs can grow while the prompt waits, so the command counts again afterwards (Preview.Recount). If the user agreed to
//     drop 100 messages and the count is now more than 200 (twice as many), the command asks again.
type Confirmation struct {
	cmd         *cobra.Command
	Yes, DryRun bool // the values of --yes and --dry-run
}

// Preview describes what a command would do.
type Preview struct {
	// Losses are phrases that follow the words "this command", such as "drops 3 messages of billing". The caller need not escape
	// the names in a phrase.
	Losses []string
	// Print prints the result of --dry-run.
	Print func() error

	// Drops is the number of dropped messages that the prompt shows. Recount, if set, counts them again after the user has
	// confirmed. A command sets both fields if its request cannot limit the number of drops.
	Drops   uint64
	Recount func() (uint64, error)
}

// NewConfirmation adds --yes and --dry-run to cmd.
func NewConfirmation(cmd *cobra.Command) *Confirmation {
	c := NewConfirmationWithoutDryRun(cmd)
	cmd.Flags().BoolVar(&c.DryRun, "dry-run", false, "show the effect, and change nothing")
	return c
}

// NewConfirmationWithoutDryRun adds only --yes to cmd. It is for commands that cannot preview all their effects.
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

// maxLosses is the maximum number of losses that a prompt lists. --dry-run lists all losses.
const maxLosses = 20

// ListLosses formats losses as the text that follows the words "this command".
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

// PreviewOf returns a Preview whose text output is only the list of losses. result is the JSON output of the dry run.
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

// dryRunResult is the JSON output of a dry run when the admin API provides no result to print.
type dryRunResult struct {
	DryRun bool     `json:"dryRun"`
	Losses []string `json:"losses"`
}

// PreviewLosses is like PreviewOf, with a dryRunResult as the JSON output.
func (env *Env) PreviewLosses(losses ...string) Preview {
	return env.PreviewOf(dryRunResult{DryRun: true, Losses: append([]string{}, losses...)}, losses...)
}

// NewRemove makes cmd remove one named object, after confirmation. It takes two format strings, each with a placeholder for the
// name: loss for the prompt, and done for the final message.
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
