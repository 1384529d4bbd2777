package cli

import (
	"bufio"
	"context"
	"fmt"
	"io"
	"os"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"golang.org/x/term"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/config"
	"github.com/posthouse/posthouse/waypoint/admin"
)

func newSubscriptionPeek(c *common, owner *string) *cobra.Command {
	at, count := uint64(0), 10
	cmd := &cobra.Command{
		Use:   "peek NAME",
		Short: "Show messages in a backlog without consuming them",
		Long: `Show the oldest messages in a backlog, or those from a given position. Each has its position, storage time, size, state,
failed deliveries and content. Long content is truncated. Deliveries are not affected.`,
		Example: "  posthouse subscription peek billing\n  posthouse subscription peek billing --at 4711 --count 1 --output json",
		Args:    cobra.ExactArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			if count < 1 {
				return usage("--count: must be at least 1, got %d", count)
			}
			all, err := c.peek(cmd.Context(), args[0], *owner, at, count)
			if err != nil {
				return err
			}
			if c.output == "json" {
				return printJSON(cmd.OutOrStdout(), append([]admin.Message{}, all...))
			}
			return printMessages(cmd.OutOrStdout(), args[0], all)
		},
	}
	cmd.Flags().Uint64Var(&at, "at", 0, "position to start at (default: the oldest message)")
	cmd.Flags().IntVar(&count, "count", count, "maximum number of messages")
	return cmd
}

// peek returns up to count messages of a backlog, starting at position at.
func (c *common) peek(ctx context.Context, name, owner string, at uint64, count int) (all []admin.Message, err error) {
	for next := at; len(all) < count; {
		request := admin.PeekRequest{SubscriptionRef: subscriptionRef(name, owner), At: next, Count: uint64(count - len(all))}
		page, err := c.admin.Peek(ctx, request)
		if err != nil {
			return nil, err
		}
		all = append(all, page.Messages...)
		if next = page.Next; next == 0 {
			break
		}
	}
	return all, nil
}

func printMessages(w io.Writer, name string, all []admin.Message) error {
	if len(all) == 0 {
		_, err := fmt.Fprintf(w, "no messages found in %s\n", printable(name))
		return err
	}
	for i := range all {
		m := &all[i]
		line := fmt.Sprintf("%d  %s  %s  %s", m.Seq, m.Stored.Local().Format(time.DateTime), config.FormatSize(int64(m.Size)),
			strings.ReplaceAll(m.State, "-", " "))
		if m.Since != nil {
			line += " for " + ago(*m.Since)
		}
		if m.Failures > 0 {
			line += fmt.Sprintf("  failed %d times", m.Failures)
		}
		if m.Expires != nil {
			line += "  expires " + m.Expires.Local().Format(time.DateTime)
		}
		if _, err := fmt.Fprintf(w, "%s\n    %s\n", line, printable(m.Text)); err != nil {
			return err
		}
	}
	return nil
}

func newSubscriptionSkip(c *common, owner *string) *cobra.Command {
	dryRun := false
	cmd := &cobra.Command{
		Use:   "skip NAME POSITION",
		Short: "Drop one message from a backlog",
		Long: `Drop one message, for example one that its subscriber keeps failing on. The subscriber is notified of a gap with the
cause "operator". "peek" and "why" show positions.`,
		Example: "  posthouse subscription skip billing 4711 --dry-run\n  posthouse subscription skip billing 4711",
		Args:    cobra.ExactArgs(2),
		RunE: func(cmd *cobra.Command, args []string) error {
			seq, err := strconv.ParseUint(args[1], 10, 64)
			if err != nil || seq == 0 {
				return usage("invalid position %q: must be a positive integer", args[1])
			}
			done, err := c.admin.Skip(cmd.Context(),
				admin.SkipRequest{SubscriptionRef: subscriptionRef(args[0], *owner), Seq: seq, DryRun: dryRun})
			if err != nil {
				return err
			}
			if c.output == "json" {
				return printJSON(cmd.OutOrStdout(), done)
			}
			text := "dropped message %s of %s\n"
			switch {
			case done.NotFound:
				text = "message %s is not in the backlog of %s: it was acknowledged or dropped, or never existed\n"
			case dryRun:
				text = "would drop message %s of %s\n"
			}
			_, err = fmt.Fprintf(cmd.OutOrStdout(), text, args[1], done.Name)
			return err
		},
	}
	dryRunFlag(cmd, &dryRun)
	return cmd
}

func newSubscriptionPurge(c *common, owner *string) *cobra.Command {
	var yes, dryRun bool
	cmd := &cobra.Command{
		Use:   "purge NAME",
		Short: "Drop the whole backlog of a subscription",
		Long: `Drop all messages that are in the backlog when the command starts, including those in flight. The subscriber is notified
of a gap with the cause "operator". The subscription and later messages remain.`,
		Example: "  posthouse subscription purge billing --dry-run\n  posthouse subscription purge billing --yes",
		Args:    cobra.ExactArgs(1),
		RunE:    func(cmd *cobra.Command, args []string) error { return c.purge(cmd, args[0], *owner, yes, dryRun) },
	}
	purgeFlags(cmd, &yes, &dryRun)
	return cmd
}

func purgeFlags(cmd *cobra.Command, yes, dryRun *bool) {
	cmd.Flags().BoolVarP(yes, "yes", "y", false, "do not ask for confirmation")
	dryRunFlag(cmd, dryRun)
}

func dryRunFlag(cmd *cobra.Command, dryRun *bool) {
	cmd.Flags().BoolVar(dryRun, "dry-run", false, "show what would be dropped, and change nothing")
}

// purge drops a subscription's backlog after confirmation.
func (c *common) purge(cmd *cobra.Command, name, owner string, yes, dryRun bool) error {
	if dryRun {
		return c.previewPurge(cmd, name, owner)
	}
	s, err := c.admin.Subscription(cmd.Context(), subscriptionRef(name, owner))
	if err != nil {
		return err
	}
	if s.Error != "" {
		return fmt.Errorf("cannot read the backlog of %s: %s", s.Name, s.Error)
	}
	if ok, err := confirm(cmd, yes, "Drop "+amountText(s.Name, s.Messages, s.Bytes, s.InFlight)+"?"); !ok {
		return err
	}
	done := admin.DropResult{Name: s.Name}
	if s.Head > 0 {
		if done, err = c.admin.Purge(cmd.Context(),
			admin.PurgeRequest{SubscriptionRef: subscriptionRef(name, owner), Through: s.Head}); err != nil {
			return err
		}
	}
	if c.output == "json" {
		return printJSON(cmd.OutOrStdout(), done)
	}
	_, err = fmt.Fprintf(cmd.OutOrStdout(), "dropped %s messages of %s\n", thousands(done.Messages), done.Name)
	return err
}

// previewPurge prints what purge would drop.
func (c *common) previewPurge(cmd *cobra.Command, name, owner string) error {
	result, err := c.admin.Purge(cmd.Context(), admin.PurgeRequest{SubscriptionRef: subscriptionRef(name, owner), DryRun: true})
	if err != nil {
		return err
	}
	if c.output == "json" {
		return printJSON(cmd.OutOrStdout(), result)
	}
	_, err = fmt.Fprintf(cmd.OutOrStdout(), "would drop %s\n", amountText(result.Name, result.Messages, result.Bytes, result.InFlight))
	return err
}

func amountText(name string, messages, bytes, inFlight uint64) string {
	return fmt.Sprintf("%s messages of %s (%s, %s in flight)", thousands(messages), name, config.FormatSize(int64(bytes)),
		thousands(inFlight))
}

// confirm asks the user on the terminal, unless yes is set. Without a terminal it returns a usage error.
func confirm(cmd *cobra.Command, yes bool, question string) (bool, error) {
	if yes {
		return true, nil
	}
	in, isFile := cmd.InOrStdin().(*os.File)
	if !isFile || !term.IsTerminal(int(in.Fd())) {
		return false, usage("not a terminal; pass --yes to confirm")
	}
	if !promptYesNo(newInterruptible(cmd.Context(), in), cmd.ErrOrStderr(), question) {
		return false, fmt.Errorf("nothing was changed")
	}
	return true, nil
}

// promptYesNo prints question and reports whether the reply is "y" or "yes".
func promptYesNo(in io.Reader, out io.Writer, question string) bool {
	fmt.Fprintf(out, "%s [y/N] ", question)
	line, _ := bufio.NewReader(in).ReadString('\n')
	switch strings.ToLower(strings.TrimSpace(line)) {
	case "y", "yes":
		return true
	}
	return false
}
