package cli

import (
	"context"
	"fmt"
	"io"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/posthouse/posthouse/cmd/posthouse/config"
	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/waypoint/admin"
)

func newDeadLetters(c *common) *cobra.Command {
	s := &cobra.Command{
		Use:     "dlq",
		Aliases: []string{"dead-letters"},
		Short:   "List, show, send back and purge dead letters",
		Long: `Dead letters are messages that a subscription has given up for their own sake: its subscriber has rejected them, or failed max-deliveries times, or (with
dead-letter-expired) they have expired. They go to the address that the policy names as dead-letter-address, with a message annotation that says where they come from.
It is a kept address like any other: any client can receive from it, and its limits are the policy's.

ADDRESS may be left out where there is only one.`,
		Example: "  posthouse dlq ls\n  posthouse dlq show --count 3\n  posthouse dlq requeue --subscription billing",
		RunE:    OnlyHelp,
	}
	s.AddCommand(newDeadLettersList(c), newDeadLettersShow(c), newDeadLettersRequeue(c), newDeadLettersPurge(c))
	return s
}

// deadLetterAddress is the one that is meant; none: there has been no dead letter yet, and that is said. Another kept address than the policy names may be
// one that it named before.
func (c *common) deadLetterAddress(cmd *cobra.Command, args []string, other bool) (address string, none bool, err error) {
	all, err := c.admin.DeadLetterQueues(cmd.Context())
	if err != nil {
		return "", false, err
	}
	var names []string
	for _, d := range all {
		names = append(names, d.Address)
	}
	switch {
	case len(args) > 0 && slices.Contains(names, amqp.CanonicalAddress(args[0])):
		address = amqp.CanonicalAddress(args[0])
	case len(args) > 0 && other && c.isQueue(cmd.Context(), args[0]):
		return args[0], false, nil
	case len(all) == 0:
		return "", false, fmt.Errorf("no policy has dead letters; `posthouse policy apply --help` says how to have some (dead-letter-address)")
	case len(args) > 0:
		return "", false, fmt.Errorf("no dead letters go to %s; they go to %s", printable(args[0]), printable(strings.Join(names, ", ")))
	case len(all) > 1:
		return "", false, usage("which? There are dead letters at %s", strings.Join(names, ", "))
	default:
		address = all[0].Address
	}
	if none = slices.ContainsFunc(all, func(d admin.DeadLetterQueue) bool { return d.Address == address && d.Subscription == nil }); none && c.output != "json" {
		_, err = fmt.Fprintf(cmd.OutOrStdout(), "%s has had no dead letter yet\n", printable(address))
	}
	return address, none, err
}

func (c *common) isQueue(ctx context.Context, address string) bool {
	_, err := c.admin.Subscription(ctx, subscriptionRef(address, admin.QueueOwner))
	return err == nil
}

func newDeadLettersList(c *common) *cobra.Command {
	return &cobra.Command{
		Use:     "ls",
		Aliases: []string{"list"},
		Short:   "List the addresses of dead letters, and how many there are",
		Example: "  posthouse dlq ls",
		Args:    cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			all, err := c.admin.DeadLetterQueues(cmd.Context())
			if err != nil {
				return err
			}
			if c.output == "json" {
				return printJSON(cmd.OutOrStdout(), all)
			}
			t := newTable(cmd.OutOrStdout(), "ADDRESS", "MESSAGES", "LIMIT", "SIZE", "LIMIT", "OLDEST", "GIVEN UP", "RECEIVERS")
			for _, d := range all {
				if s := d.Subscription; s != nil {
					t.row(d.Address, thousands(s.Messages), limit(s.Limits.MaxMessages), config.FormatSize(int64(s.Bytes)), sizeLimit(s.Limits.MaxBytes), s.OldestAge, lost(s), s.Consumers)
				} else {
					t.row(d.Address, 0, "", "0B", "", "", "", 0)
				}
			}
			return t.flush()
		},
	}
}

func newDeadLettersShow(c *common) *cobra.Command {
	at, count := uint64(0), 10
	cmd := &cobra.Command{
		Use:     "show [ADDRESS]",
		Short:   "Show dead letters, where they come from and why",
		Example: "  posthouse dlq show\n  posthouse dlq show failed.orders --at 4711 --count 1 --output json",
		Args:    cobra.MaximumNArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			if count < 1 {
				return usage("--count: %d is not 1 or more", count)
			}
			address, none, err := c.deadLetterAddress(cmd, args, true)
			if err != nil || none && c.output != "json" {
				return err
			}
			if none {
				return printJSON(cmd.OutOrStdout(), []admin.Message{})
			}
			all, err := c.peek(cmd.Context(), address, admin.QueueOwner, at, count)
			if err != nil {
				return err
			}
			if c.output == "json" {
				return printJSON(cmd.OutOrStdout(), append([]admin.Message{}, all...))
			}
			return printDeadLetters(cmd.OutOrStdout(), address, all)
		},
	}
	cmd.Flags().Uint64Var(&at, "at", 0, "position to begin at (0: the oldest)")
	cmd.Flags().IntVar(&count, "count", count, "how many at most")
	return cmd
}

func printDeadLetters(w io.Writer, address string, all []admin.Message) error {
	if len(all) == 0 {
		_, err := fmt.Fprintf(w, "%s has no dead letter there\n", printable(address))
		return err
	}
	for i := range all {
		m := &all[i]
		line := fmt.Sprintf("%d  %s", m.Seq, m.Stored.Local().Format(time.DateTime))
		if d := m.DeadLetter; d != nil {
			line = fmt.Sprintf("%d  %s  %s by %s, from %s", m.Seq, d.Time.Local().Format(time.DateTime), deathOf(d), printable(d.Subscription), printable(d.Address))
		}
		if m.State != "waiting" {
			line += "  (" + strings.ReplaceAll(m.State, "-", " ") + ")"
		}
		if _, err := fmt.Fprintf(w, "%s\n    %s\n", line, printable(m.Text)); err != nil {
			return err
		}
	}
	return nil
}

func deathOf(d *admin.DeadLetter) string {
	switch d.Reason {
	case "max-deliveries":
		return fmt.Sprintf("failed %d times", d.Deliveries)
	case "expired":
		return "expired, not taken"
	}
	if d.Error != "" {
		return fmt.Sprintf("%s (%s)", d.Reason, printable(d.Error))
	}
	return d.Reason
}

func newDeadLettersRequeue(c *common) *cobra.Command {
	request, position := admin.RequeueRequest{}, uint64(0)
	cmd := &cobra.Command{
		Use:   "requeue [ADDRESS]",
		Short: "Send dead letters back to where they come from",
		Long: `Send dead letters back, each to the subscription that has given it up, and to no other one: behind what there is, and as they were published. All that are
there when the command begins go, but for those that somebody is receiving. Each is kept there before it goes here; none is lost or doubled, whatever fails meanwhile.

If its subscription is gone a dead letter stays. --to publishes them to an address like new messages, to whoever subscribes there.`,
		Example: "  posthouse dlq requeue\n  posthouse dlq requeue --subscription billing\n  posthouse dlq requeue --at 4711\n  posthouse dlq requeue failed.orders --to orders.second-try",
		Args:    cobra.MaximumNArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			address, none, err := c.deadLetterAddress(cmd, args, true)
			if err != nil || none && c.output != "json" {
				return err
			}
			if none {
				return printJSON(cmd.OutOrStdout(), admin.RequeueResult{})
			}
			s, err := c.admin.Subscription(cmd.Context(), subscriptionRef(address, admin.QueueOwner))
			if err != nil {
				return err
			}
			request.At, request.Through = position, position
			if position == 0 {
				request.Through = s.Head
			}
			all, err := c.requeue(cmd, &s, request)
			if err != nil {
				return err
			}
			return c.printRequeued(cmd.OutOrStdout(), address, position, all)
		},
	}
	cmd.Flags().Uint64Var(&position, "at", 0, "only the one at this position, as \"show\" names it")
	cmd.Flags().StringVar(&request.Subscription, "subscription", "", "only what this subscription has given up")
	cmd.Flags().StringVar(&request.To, "to", "", "publish them to this address instead, to all who subscribe there")
	return cmd
}

// requeue asks for one part after the other.
func (c *common) requeue(cmd *cobra.Command, s *admin.Subscription, request admin.RequeueRequest) (*admin.RequeueResult, error) {
	all := &admin.RequeueResult{}
	request.SubscriptionRef = subscriptionRef(s.Name, admin.QueueOwner)
	if s.Head == 0 {
		return all, nil
	}
	bar := progress(cmd.ErrOrStderr(), int(s.Messages), "sending back")
	defer func() { _ = bar.Finish() }()
	for {
		part, err := c.admin.Requeue(cmd.Context(), request)
		if err != nil {
			return nil, fmt.Errorf("%s were sent back before: %w", thousands(all.Requeued), err)
		}
		all.Requeued += part.Requeued
		all.Busy += part.Busy
		all.Failed = append(all.Failed, part.Failed...)
		_ = bar.Add(int(part.Requeued))
		if request.At = part.Next; request.At == 0 {
			return all, nil
		}
	}
}

func (c *common) printRequeued(w io.Writer, address string, position uint64, all *admin.RequeueResult) error {
	var failed error
	if len(all.Failed) > 0 {
		failed = Exit(ExitFailed, fmt.Errorf("%d stay at %s; the first, %d: %s", len(all.Failed), address, all.Failed[0].Seq, all.Failed[0].Error))
	}
	if c.output == "json" {
		if err := printJSON(w, all); err != nil {
			return err
		}
		return failed
	}
	if position != 0 && all.Requeued+all.Busy+uint64(len(all.Failed)) == 0 {
		return fmt.Errorf("%s has no dead letter at %s; `posthouse dlq show` names their positions", address, strconv.FormatUint(position, 10))
	}
	text := fmt.Sprintf("sent %s dead letters back from %s", thousands(all.Requeued), printable(address))
	if all.Busy > 0 {
		text += fmt.Sprintf("; somebody is receiving %s", thousands(all.Busy))
	}
	if _, err := fmt.Fprintln(w, text); err != nil {
		return err
	}
	return failed
}

func newDeadLettersPurge(c *common) *cobra.Command {
	var yes, dry bool
	cmd := &cobra.Command{
		Use:     "purge [ADDRESS]",
		Short:   "Give up all dead letters of an address",
		Long:    "Give up all dead letters of an address to which the policy sends them. `posthouse subscription purge` gives up what any other holds.",
		Example: "  posthouse dlq purge --dry-run\n  posthouse dlq purge failed.orders --yes",
		Args:    cobra.MaximumNArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			address, none, err := c.deadLetterAddress(cmd, args, false)
			if err != nil || none && c.output != "json" {
				return err
			}
			if none {
				return printJSON(cmd.OutOrStdout(), admin.DropResult{Name: address})
			}
			return c.purge(cmd, address, admin.QueueOwner, yes, dry)
		},
	}
	purgeFlags(cmd, &yes, &dry)
	return cmd
}
