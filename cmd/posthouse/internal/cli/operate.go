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

	"github.com/posthouse/posthouse/cmd/posthouse/config"
	"github.com/posthouse/posthouse/waypoint/admin"
)

func newSubscriptionPeek(c *common, owner *string) *cobra.Command {
	at, count := uint64(0), 10
	cmd := &cobra.Command{
		Use:   "peek NAME",
		Short: "Show messages of a backlog without taking them",
		Long: `Show the oldest messages of a backlog, or those from a position on: position, when it was kept, size, where it is, failed deliveries,
and what it says, by its sections; what is long is cut. Nobody gets or loses anything by it.`,
		Example: "  posthouse subscription peek billing\n  posthouse subscription peek billing --at 4711 --count 1 --output json",
		Args:    cobra.ExactArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			if count < 1 {
				return usage("--count: %d is not 1 or more", count)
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
	cmd.Flags().Uint64Var(&at, "at", 0, "position to begin at (0: the oldest)")
	cmd.Flags().IntVar(&count, "count", count, "how many at most")
	return cmd
}

// peek gets messages of a backlog, from a position on.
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
		_, err := fmt.Fprintf(w, "%s has no message there\n", printable(name))
		return err
	}
	for i := range all {
		m := &all[i]
		line := fmt.Sprintf("%d  %s  %s  %s", m.Seq, m.Stored.Local().Format(time.DateTime), config.FormatSize(int64(m.Size)), strings.ReplaceAll(m.State, "-", " "))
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
	dry := false
	cmd := &cobra.Command{
		Use:   "skip NAME POSITION",
		Short: "Give up one message of a backlog",
		Long: `Give up one message, for example one that its subscriber fails at again and again. It counts as given up, with the cause "operator", and the
subscriber is told. "peek" and "why" name positions.`,
		Example: "  posthouse subscription skip billing 4711 --dry-run\n  posthouse subscription skip billing 4711",
		Args:    cobra.ExactArgs(2),
		RunE: func(cmd *cobra.Command, args []string) error {
			seq, err := strconv.ParseUint(args[1], 10, 64)
			if err != nil || seq == 0 {
				return usage("%q is not the position of a message", args[1])
			}
			done, err := c.admin.Skip(cmd.Context(), admin.SkipRequest{SubscriptionRef: subscriptionRef(args[0], *owner), Seq: seq, DryRun: dry})
			if err != nil {
				return err
			}
			if c.output == "json" {
				return printJSON(cmd.OutOrStdout(), done)
			}
			text := "gave up message %s of %s\n"
			switch {
			case done.NotFound:
				text = "message %s is not in the backlog of %s: it was confirmed or given up, or never there\n"
			case dry:
				text = "would give up message %s of %s\n"
			}
			_, err = fmt.Fprintf(cmd.OutOrStdout(), text, args[1], done.Name)
			return err
		},
	}
	dryFlag(cmd, &dry)
	return cmd
}

func newSubscriptionPurge(c *common, owner *string) *cobra.Command {
	var yes, dry bool
	cmd := &cobra.Command{
		Use:   "purge NAME",
		Short: "Give up the whole backlog of a subscription",
		Long: `Give up all that is in the backlog when the command begins, also what is in flight and may have been processed. It counts as given up, with the
cause "operator", and the subscriber is told. What is published meanwhile stays, and so does the subscription.`,
		Example: "  posthouse subscription purge billing --dry-run\n  posthouse subscription purge billing --yes",
		Args:    cobra.ExactArgs(1),
		RunE:    func(cmd *cobra.Command, args []string) error { return c.purge(cmd, args[0], *owner, yes, dry) },
	}
	purgeFlags(cmd, &yes, &dry)
	return cmd
}

func purgeFlags(cmd *cobra.Command, yes, dry *bool) {
	cmd.Flags().BoolVarP(yes, "yes", "y", false, "don't ask")
	dryFlag(cmd, dry)
}

func dryFlag(cmd *cobra.Command, dry *bool) {
	cmd.Flags().BoolVar(dry, "dry-run", false, "say what it would give up, and change nothing")
}

// purge gives up a subscription's backlog, if that is meant.
func (c *common) purge(cmd *cobra.Command, name, owner string, yes, dry bool) error {
	if dry {
		return c.tryPurge(cmd, name, owner)
	}
	s, err := c.admin.Subscription(cmd.Context(), subscriptionRef(name, owner))
	if err != nil {
		return err
	}
	if s.Error != "" {
		return fmt.Errorf("the backlog of %s is not known now: %s", s.Name, s.Error)
	}
	if ok, err := confirmed(cmd, yes, "Give up "+amountText(s.Name, s.Messages, s.Bytes, s.InFlight)+"?"); !ok {
		return err
	}
	done := admin.DropResult{Name: s.Name}
	if s.Head > 0 {
		if done, err = c.admin.Purge(cmd.Context(), admin.PurgeRequest{SubscriptionRef: subscriptionRef(name, owner), Through: s.Head}); err != nil {
			return err
		}
	}
	if c.output == "json" {
		return printJSON(cmd.OutOrStdout(), done)
	}
	_, err = fmt.Fprintf(cmd.OutOrStdout(), "gave up %s messages of %s\n", thousands(done.Messages), done.Name)
	return err
}

// tryPurge has the shard's leader say what purge would give up.
func (c *common) tryPurge(cmd *cobra.Command, name, owner string) error {
	would, err := c.admin.Purge(cmd.Context(), admin.PurgeRequest{SubscriptionRef: subscriptionRef(name, owner), DryRun: true})
	if err != nil {
		return err
	}
	if c.output == "json" {
		return printJSON(cmd.OutOrStdout(), would)
	}
	_, err = fmt.Fprintf(cmd.OutOrStdout(), "would give up %s\n", amountText(would.Name, would.Messages, would.Bytes, would.InFlight))
	return err
}

func amountText(name string, messages, bytes, inFlight uint64) string {
	return fmt.Sprintf("%s messages of %s (%s, %s in flight)", thousands(messages), name, config.FormatSize(int64(bytes)), thousands(inFlight))
}

// confirmed asks on a terminal whether to go on. Where nobody can be asked, --yes says it.
func confirmed(cmd *cobra.Command, yes bool, question string) (bool, error) {
	if yes {
		return true, nil
	}
	in, isFile := cmd.InOrStdin().(*os.File)
	if !isFile || !term.IsTerminal(int(in.Fd())) {
		return false, usage("not a terminal; pass --yes to confirm")
	}
	if !asked(newInterruptible(cmd.Context(), in), cmd.ErrOrStderr(), question) {
		return false, fmt.Errorf("nothing was changed")
	}
	return true, nil
}

// asked puts a question, to which only a yes is a yes.
func asked(in io.Reader, out io.Writer, question string) bool {
	fmt.Fprintf(out, "%s [y/N] ", question)
	line, _ := bufio.NewReader(in).ReadString('\n')
	switch strings.ToLower(strings.TrimSpace(line)) {
	case "y", "yes":
		return true
	}
	return false
}
