package cli

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"io"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/config"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/human"
	"github.com/posthouse/posthouse/waypoint/admin"
)

func newSubscriptionPeek(c *common, sel *selection) *cobra.Command {
	at, count := uint64(0), 0
	cmd := &cobra.Command{
		Use:   "peek NAME",
		Short: "Show messages in a backlog without consuming them",
		Long: `Show the oldest messages in a backlog, or those from a given position. Each has its position, storage time, size, state,
failed deliveries and content. Long content is truncated. Deliveries are not affected.`,
		Example: "  posthouse subscription peek billing\n  posthouse subscription peek billing --at 4711 --count 1 --output json",
		Args:    cobra.ExactArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			if err := atLeast("count", count, 1); err != nil {
				return err
			}
			return c.peek(cmd.Context(), sel.ref(args[0]), at, count, "messages", messageHeading)
		},
	}
	peekFlags(cmd, &at, &count)
	return cmd
}

func peekFlags(cmd *cobra.Command, at *uint64, count *int) {
	cmd.Flags().Uint64Var(at, "at", 0, "position to start at (default: the oldest message)")
	cmd.Flags().IntVar(count, "count", 10, "maximum number of messages")
}

// peek prints up to count messages of a backlog, starting at position at. In text, each has a heading and its content,
// and noun names the messages.
func (c *common) peek(ctx context.Context, ref admin.SubscriptionRef, at uint64, count int, noun string,
	heading func(admin.Message) string) error {
	all := []admin.Message{}
	for len(all) < count {
		page, err := c.admin.Peek(ctx, admin.PeekRequest{SubscriptionRef: ref, At: at, Count: uint64(count - len(all))})
		if err != nil {
			return err
		}
		all = append(all, page.Messages...)
		if at = page.Next; at == 0 {
			break
		}
	}
	return printResult(c, all, func(w io.Writer, all []admin.Message) {
		if len(all) == 0 {
			fmt.Fprintf(w, "no %s found in %s\n", noun, human.Escape(ref.Name))
		}
		for _, m := range all {
			fmt.Fprintf(w, "%s\n    %s\n", heading(m), human.Escape(m.Text))
		}
	})
}

func messageHeading(m admin.Message) string {
	line := fmt.Sprintf("%d  %s  %s  %s", m.Seq, m.Stored.Local().Format(time.DateTime), config.FormatSize(int64(m.Size)),
		strings.ReplaceAll(m.State, "-", " "))
	if m.Since != nil {
		line += " for " + ago(*m.Since)
	}
	if m.Address != "" {
		line += "  to " + human.Escape(m.Address)
	}
	if m.Failures > 0 {
		line += "  failed " + human.Plural(m.Failures, "time")
	}
	if m.Expires != nil {
		line += "  expires " + m.Expires.Local().Format(time.DateTime)
	}
	return line
}

func newSubscriptionSkip(c *common, sel *selection) *cobra.Command {
	dryRun := false
	cmd := &cobra.Command{
		Use:   "skip NAME POSITION",
		Short: "Remove one message from a backlog",
		Long: `Remove one message, for example one that its subscriber keeps failing on. If the policy has a dead-letter address for
it, the message is moved there. Otherwise it is dropped. The subscriber is notified of a gap with the cause "operator".
"peek" and "why" show positions.`,
		Example: "  posthouse subscription skip billing 4711 --dry-run\n  posthouse subscription skip billing 4711",
		Args:    cobra.ExactArgs(2),
		RunE: func(cmd *cobra.Command, args []string) error {
			seq, err := strconv.ParseUint(args[1], 10, 64)
			if err != nil || seq == 0 {
				return usage("invalid position %q: must be a positive integer", args[1])
			}
			done, err := c.admin.Skip(cmd.Context(),
				admin.SkipRequest{SubscriptionRef: sel.ref(args[0]), Seq: seq, DryRun: dryRun})
			if err != nil {
				return err
			}
			text := "dropped message %s of %s\n"
			switch {
			case done.NotFound:
				return fmt.Errorf("message %d is not in the backlog of %s: it was acknowledged or dropped, or never existed",
					seq, human.Escape(done.Name))
			case done.DeadLetterAddress != "" && dryRun:
				return c.printf(done, "would move message %s of %s to %s\n", args[1], done.Name, done.DeadLetterAddress)
			case done.DeadLetterAddress != "":
				return c.printf(done, "moved message %s of %s to %s\n", args[1], done.Name, done.DeadLetterAddress)
			case dryRun:
				text = "would drop message %s of %s\n"
			}
			return c.printf(done, text, args[1], done.Name)
		},
	}
	dryRunFlag(cmd, &dryRun)
	return cmd
}

func newSubscriptionPurge(c *common, sel *selection) *cobra.Command {
	var yes, dryRun bool
	cmd := &cobra.Command{
		Use:   "purge NAME",
		Short: "Drop the whole backlog of a subscription",
		Long: `Drop all messages that are in the backlog when the command starts, including those in flight. The subscriber is notified
of a gap with the cause "operator". The subscription and later messages remain.`,
		Example: "  posthouse subscription purge billing --dry-run\n  posthouse subscription purge billing --yes",
		Args:    cobra.ExactArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			return c.purge(cmd, sel.ref(args[0]), yes, dryRun)
		},
	}
	purgeFlags(cmd, &yes, &dryRun)
	return cmd
}

func purgeFlags(cmd *cobra.Command, yes, dryRun *bool) {
	yesFlag(cmd, yes)
	dryRunFlag(cmd, dryRun)
}

func yesFlag(cmd *cobra.Command, yes *bool) {
	cmd.Flags().BoolVarP(yes, "yes", "y", false, "do not ask for confirmation")
}

func dryRunFlag(cmd *cobra.Command, dryRun *bool) {
	cmd.Flags().BoolVar(dryRun, "dry-run", false, "show what would be dropped, and change nothing")
}

// purge drops a subscription's backlog after confirmation, or prints what it would drop.
func (c *common) purge(cmd *cobra.Command, ref admin.SubscriptionRef, yes, dryRun bool) error {
	if dryRun {
		r, err := c.admin.Purge(cmd.Context(), admin.PurgeRequest{SubscriptionRef: ref, DryRun: true})
		if err != nil {
			return err
		}
		return c.printf(r, "would drop %s\n", amountText(r.Name, r.Messages, r.Bytes, r.InFlight))
	}
	s, err := c.admin.Subscription(cmd.Context(), ref)
	if err != nil {
		return err
	}
	if s.Error != "" {
		return fmt.Errorf("cannot read the backlog of %s: %s", s.Name, s.Error)
	}
	if !yes {
		if err := confirm(cmd, "Drop "+amountText(s.Name, s.Messages, s.Bytes, s.InFlight)+"?"); err != nil {
			return err
		}
	}
	done := admin.DropResult{Name: s.Name}
	if s.Head > 0 {
		if done, err = c.admin.Purge(cmd.Context(), admin.PurgeRequest{SubscriptionRef: ref, Through: s.Head}); err != nil {
			return err
		}
	}
	return c.printf(done, "dropped %s of %s\n", human.Plural(done.Messages, "message"), done.Name)
}

func amountText(name string, messages, bytes, inFlight uint64) string {
	return fmt.Sprintf("%s of %s (%s, %s in flight)", human.Plural(messages, "message"), name, config.FormatSize(int64(bytes)),
		human.Count(inFlight))
}

// confirm asks the user on the terminal, and returns nil if the reply is yes. Without a terminal it returns a usage error.
func confirm(cmd *cobra.Command, question string) error {
	if asTerminal(cmd.InOrStdin()) == nil {
		return usage("not a terminal; pass --yes to confirm")
	}
	if !promptYesNo(stdin(cmd), cmd.ErrOrStderr(), question) {
		return errors.New("nothing was changed")
	}
	return nil
}

// promptYesNo prints question and reports whether the reply is "y" or "yes".
func promptYesNo(in io.Reader, out io.Writer, question string) bool {
	fmt.Fprintf(out, "%s [y/N] ", question)
	line, _ := bufio.NewReader(in).ReadString('\n')
	reply := strings.ToLower(strings.TrimSpace(line))
	return reply == "y" || reply == "yes"
}
