package subscription

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/command"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/exit"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/output"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/config"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/human"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/loss"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/admin"
)

func newDeadLetters(env *command.Env) *cobra.Command {
	return command.Group(&cobra.Command{
		Use:     "dlq",
		Aliases: []string{"dead-letters"},
		Short:   "List, show, requeue and purge dead letters",
		Long: `A dead letter is a message that a subscriber rejected, that reached max-deliveries, or that expired (if the policy sets
dead-letter-expired). The message moves to the policy's dead-letter-address, with an annotation that records its origin.

A dead-letter queue is an ordinary queue: any client can consume from it, and the policy sets its limits. In these commands,
you can omit ADDRESS if there is only one dead-letter queue.

Without an admin role, you can show and requeue your own dead letters: those of your subscriptions, and of the queues that you
may receive from. Requeuing needs the send permission on the original address if that is a queue or has a history, or if you
may send to the dead-letter queue. --to needs the role operator.`,
		Example: "  posthouse dlq ls\n  posthouse dlq show --count 3\n  posthouse dlq requeue --subscription billing",
	}, newDeadLettersList(env), newDeadLettersShow(env), newDeadLettersRequeue(env), newDeadLettersPurge(env))
}

// deadLetterAddress returns the dead-letter queue named on the command line, or else the only one. If anyQueue is set, it also
// accepts a queue that the policy does not use for dead letters.
//
// If the queue has not been created yet, the function prints a note (or emptyResult as JSON) and returns "".
func deadLetterAddress(env *command.Env, cmd *cobra.Command, args []string, anyQueue bool,
	emptyResult func(address string) any) (address string, err error) {
	all, err := env.Admin.DeadLetterQueues(cmd.Context())
	if err != nil {
		return "", err
	}
	var names []string
	for _, d := range all {
		names = append(names, d.Address)
	}
	switch {
	case len(args) > 0 && slices.Contains(names, model.CanonicalQueue(args[0])):
		address = model.CanonicalQueue(args[0])
	case len(args) > 0 && anyQueue && isQueue(cmd.Context(), env, args[0]):
		return args[0], nil
	case len(all) == 0:
		return "", fmt.Errorf("no policy sets dead-letter-address for your addresses; see `posthouse policy --help`")
	case len(args) > 0:
		return "", fmt.Errorf("%s is not a dead-letter address; the policy names %s", human.Escape(args[0]),
			human.Escape(strings.Join(names, ", ")))
	case len(all) > 1:
		return "", exit.Usagef("there are several dead-letter queues; name one of %s", human.Escape(strings.Join(names, ", ")))
	default:
		address = all[0].Address
	}
	if all[slices.Index(names, address)].Subscription == nil {
		return "", env.Out.Printf(emptyResult(address), "%s has not received any dead letters\n", human.Escape(address))
	}
	return address, nil
}

func isQueue(ctx context.Context, env *command.Env, address string) bool {
	_, err := env.Admin.Subscription(ctx, subscriptionRef(address, admin.QueueOwner))
	return err == nil
}

func newDeadLettersList(env *command.Env) *cobra.Command {
	return &cobra.Command{
		Use:     "ls",
		Aliases: []string{"list"},
		Short:   "List dead-letter queues and their sizes",
		Long: `List dead-letter queues with their backlogs and limits.

DISCARDED counts the dead letters that were dropped without being requeued, for example by a limit or a purge. DROPPED in
"posthouse queue ls" also counts the requeued ones.`,
		Example: "  posthouse dlq ls",
		Args:    cobra.NoArgs,
		RunE: command.RunAndPrint(env, func(ctx context.Context, _ []string) ([]admin.DeadLetterQueue, error) {
			return env.Admin.DeadLetterQueues(ctx)
		}, func(w io.Writer, all []admin.DeadLetterQueue) {
			t := output.NewTable(w, "ADDRESS", "BACKLOG", "MAX-MESSAGES", "SIZE", "MAX-BYTES", "OLDEST", "DISCARDED", "CONSUMERS")
			for _, d := range all {
				if s := d.Subscription; s != nil {
					t.Row(d.Address, ifKnown(s, human.Count(s.Messages)), human.Limit(model.Count, s.Limits.MaxMessages),
						ifKnown(s, config.FormatSize(int64(s.Bytes))), human.Limit(model.Bytes, s.Limits.MaxBytes), s.OldestAge,
						ifKnown(s, deadLetterLossText(*s)), ifKnown(s, s.Consumers))
				} else {
					t.Row(d.Address, 0, "", "0B", "", "", "", 0)
				}
			}
			t.Flush()
		}),
	}
}

// deadLetterLossText summarizes the messages that a dead-letter queue has lost. Requeued messages are counted as dropped but are
// not lost, so they are left out.
func deadLetterLossText(s admin.Subscription) string {
	s.Dropped -= s.Causes[model.CauseRequeued.String()]
	return lossText(&s)
}

func newDeadLettersShow(env *command.Env) *cobra.Command {
	p := &peek{env: env, noun: "dead letters", heading: deadLetterHeading}
	cmd := &cobra.Command{
		Use:     "show [ADDRESS]",
		Short:   "Show dead letters with their origin and reason",
		Example: "  posthouse dlq show\n  posthouse dlq show failed.orders --at 4711 --count 1 --output json",
		Args:    cobra.MaximumNArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			if err := p.check(cmd); err != nil {
				return err
			}
			address, err := deadLetterAddress(env, cmd, args, true, func(string) any { return []admin.Message{} })
			if address == "" {
				return err
			}
			return p.run(cmd, subscriptionRef(address, admin.QueueOwner))
		},
	}
	p.addDeadLetterFlags(cmd, defaultPeekCount)
	return cmd
}

func deadLetterHeading(m admin.Message) string {
	line := fmt.Sprintf("%d  %s", m.Seq, timeText(&m.Stored))
	if d := m.DeadLetter; d != nil {
		line = fmt.Sprintf("%d  %s  %s, subscription %s, address %s", m.Seq, timeText(&d.Time), deadLetterReason(d),
			human.Escape(d.Subscription), human.Escape(d.Address))
	}
	if m.State != "waiting" {
		line += "  (" + strings.ReplaceAll(m.State, "-", " ") + ")"
	}
	return line
}

func deadLetterReason(d *admin.DeadLetter) string {
	reason := d.Reason
	if reason == "max-deliveries" {
		reason = "failed " + human.Plural(d.Deliveries, "time")
	}
	if d.Error != "" {
		return fmt.Sprintf("%s (%s)", reason, human.Escape(d.Error))
	}
	return reason
}

func newDeadLettersRequeue(env *command.Env) *cobra.Command {
	filters := &search{env: env}
	var seq uint64
	var to string
	cmd := &cobra.Command{
		Use:   "requeue [ADDRESS]",
		Short: "Send dead letters back to their subscriptions",
		Long: `Send each dead letter back to the subscription that it came from. No other subscription receives it. The message is appended
to the backlog in the form in which it was published. The command moves the dead letters that exist when it starts, except
those that are in flight to a consumer. A failure during the command neither loses nor duplicates a message.

The subscription's retention limits apply. If the backlog is full and its overflow mode is drop-oldest, each requeued
message evicts the oldest message. The command asks for confirmation in that case.

If the original subscription no longer exists, the dead letter stays in the queue. With --to, the command instead publishes
the dead letters to an address, as new messages for all subscribers of that address.

The filters are the same as for "dlq show". Without --count, "dlq show" lists only the first ten matches, but requeue moves
all of them.`,
		Example: `  posthouse dlq requeue
  posthouse dlq requeue --subscription billing
  posthouse dlq requeue --selector "customer = 'acme'" --count 10
  posthouse dlq requeue --seq 4711
  posthouse dlq requeue failed.orders --to orders.retry`,
		Args: cobra.MaximumNArgs(1),
	}
	confirm := command.NewConfirmation(cmd)
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		if cmd.Flags().Changed("at") && filters.at == 0 {
			return exit.Usagef("--at: must be at least 1, got 0")
		}
		if err := filters.check(cmd); err != nil {
			return err
		}
		filter := requeueFilter(filters, seq)
		address, err := deadLetterAddress(env, cmd, args, true, func(string) any { return admin.RequeueResult{} })
		if address == "" && err == nil && filter != "" {
			return errNoMatch("the queue", filter)
		} else if address == "" {
			return err
		}
		s, err := env.Admin.Subscription(cmd.Context(), queueRef(address))
		if err != nil {
			return err
		}
		request := admin.RequeueRequest{
			SubscriptionRef: queueRef(address), To: to, At: cmp.Or(seq, filters.at), Through: cmp.Or(seq, s.LastSeq),
			Subscription: filters.subscription, Selector: filters.selector, MessageID: filters.messageID,
		}
		if filters.count > 0 {
			// An owner moves only its own dead letters, even if it may read the others. A dry run tells whether that applies.
			dryRun := request
			dryRun.DryRun = true
			checked, err := env.Admin.Requeue(cmd.Context(), dryRun)
			if err != nil {
				return err
			}
			filters.own = checked.Own
			// Convert --count to the sequence number of the last dead letter to move. If the request carried a count and were
			// retried after a failover, it could move additional dead letters.
			found, err := filters.read(cmd, request.SubscriptionRef)
			if err != nil {
				return err
			}
			if len(found.Messages) == filters.count {
				request.Through = min(request.Through, found.Messages[filters.count-1].Seq)
			}
		}
		if ok, err := confirm.Proceed(func() (command.Preview, error) {
			p, err := loss.OfRequeue(cmd.Context(), env.Admin, &s, request)
			return command.Preview{Losses: p.Losses, Print: func() error { return printRequeuePreview(env, address, filter, p) }}, err
		}); !ok {
			return err
		}
		all, err := requeue(env, cmd, &s, request)
		if err != nil {
			return err
		}
		return printRequeued(env, address, filter, all)
	}
	cmd.Flags().StringVar(&to, "to", "", "publish the dead letters to this address instead of their original subscriptions")
	filters.addDeadLetterFlags(cmd, 0)
	addSeqFlag(cmd, "seq", "only the dead letter at this `SEQ`", &seq)
	command.GroupFlags(cmd.Flags(), "Filters", "seq")
	cmd.MarkFlagsMutuallyExclusive("seq", "at")
	cmd.MarkFlagsMutuallyExclusive("seq", "count")
	return cmd
}

// requeue sends request once per page of dead letters, shows a progress bar, and returns the totals.
func requeue(env *command.Env, cmd *cobra.Command, s *admin.Subscription, request admin.RequeueRequest) (*admin.RequeueResult, error) {
	all := &admin.RequeueResult{}
	if s.LastSeq == 0 {
		return all, nil
	}
	bar := output.Progress(cmd.ErrOrStderr(), int(s.Messages), "requeuing")
	defer func() { _ = bar.Finish() }()
	request.Count = admin.MaxRequeueCount
	for {
		part, err := env.Admin.Requeue(cmd.Context(), request)
		if err != nil {
			return nil, fmt.Errorf("failed after requeuing %s: %w", human.Plural(all.Requeued, "dead letter"), err)
		}
		all.Requeued += part.Requeued
		all.Busy += part.Busy
		all.Own = part.Own
		all.Failed = append(all.Failed, part.Failed...)
		_ = bar.Add(int(part.Requeued))
		if request.At = part.Next; request.At == 0 {
			return all, nil
		}
	}
}

// requeueFilter describes the flags that select dead letters, with a leading space. It returns "" if no such flag is set.
func requeueFilter(filters *search, seq uint64) (text string) {
	if filters.subscription != "" {
		text = fmt.Sprintf(" of subscription %q", filters.subscription)
	}
	if filters.messageID != "" {
		text += fmt.Sprintf(" with the ID %q", filters.messageID)
	}
	if filters.at != 0 {
		text += fmt.Sprintf(" from sequence number %d on", filters.at)
	}
	if seq != 0 {
		text += fmt.Sprintf(" at sequence number %d", seq)
	}
	if filters.selector != "" {
		text += " that matches the selector"
	}
	return text
}

func errNoMatch(address, filter string) error {
	return fmt.Errorf("%s has no dead letter%s; `posthouse dlq show` lists them", human.Escape(address), filter)
}

// printRequeuePreview prints the result of --dry-run. It returns an error if a dead letter could not be moved, or if a filter
// matches nothing.
func printRequeuePreview(env *command.Env, address, filter string, p loss.Requeue) error {
	if filter != "" && p.Selected == 0 && !p.AtLeast {
		return errNoMatch(address, filter)
	}
	result := struct {
		DryRun   bool     `json:"dryRun"`
		Selected uint64   `json:"selected"`
		AtLeast  bool     `json:"atLeast,omitempty"`
		Losses   []string `json:"losses"`
	}{DryRun: true, Selected: p.Selected, AtLeast: p.AtLeast, Losses: append([]string{}, p.Problems...)}
	// Say "up to", because p.Selected includes dead letters that are in flight to a consumer, which are not requeued.
	moves := "requeues up to " + human.Plural(p.Selected, "dead letter")
	if p.AtLeast {
		moves = "selects at least " + human.Plural(p.Selected, "dead letter")
	}
	var failed error
	if p.Fails {
		failed = fmt.Errorf("some dead letters would stay in %s", human.Escape(address))
	}
	return cmp.Or(env.PreviewOf(result, append([]string{moves}, p.Problems...)...).Print(), failed)
}

// printRequeued prints the result. It returns an error if a dead letter could not be moved, if all were in flight, or if a filter
// matched nothing.
func printRequeued(env *command.Env, address, filter string, all *admin.RequeueResult) error {
	var failed error
	if all.Requeued == 0 && all.Busy > 0 {
		failed = fmt.Errorf("a consumer of %s is receiving the dead letters; stop it, and requeue again", human.Escape(address))
	}
	if len(all.Failed) > 0 {
		failed = fmt.Errorf("could not requeue %s from %s; the first is at sequence number %d: %s", human.Plural(len(all.Failed), "dead letter"),
			human.Escape(address), all.Failed[0].Seq, human.Escape(all.Failed[0].Error))
	}
	if filter != "" && all.Requeued+all.Busy+uint64(len(all.Failed)) == 0 {
		return errNoMatch(address, filter)
	}
	text := fmt.Sprintf("requeued %s from %s", human.Plural(all.Requeued, "dead letter"), human.Escape(address))
	if all.Busy > 0 {
		text += fmt.Sprintf("; skipped %s in flight", human.Count(all.Busy))
	}
	return cmp.Or(env.Out.Printf(all, "%s\n", text), failed)
}

func newDeadLettersPurge(env *command.Env) *cobra.Command {
	cmd := &cobra.Command{
		Use:     "purge [ADDRESS]",
		Short:   "Drop all dead letters in a queue",
		Long:    "Drop all messages in a dead-letter queue. For other queues, use \"posthouse queue purge\".",
		Example: "  posthouse dlq purge --dry-run\n  posthouse dlq purge failed.orders --yes",
		Args:    cobra.MaximumNArgs(1),
	}
	purge := addPurgeFlags(env, cmd)
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		address, err := deadLetterAddress(env, cmd, args, false, func(address string) any { return admin.DropResult{Name: address} })
		if address == "" {
			return err
		}
		return purge(queueRef(address))
	}
	return cmd
}
