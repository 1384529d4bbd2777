package cli

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"slices"
	"sort"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/config"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/human"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/loss"
	"github.com/posthouse/posthouse/router/model"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// subscriptionCommands returns subscription, queue and dead-letters.
func subscriptionCommands(c *common) []*cobra.Command {
	return c.useAdminAPI(newSubscription(c), newQueue(c), newDeadLetters(c))
}

func newSubscription(c *common) *cobra.Command {
	s := &cobra.Command{
		Use:     "subscription",
		Aliases: []string{"subscriptions", "subs"},
		Short:   "Manage durable subscriptions and queues",
		Example: "  posthouse subscription ls",
	}
	sel := new(selection)
	s.PersistentFlags().StringVar(&sel.owner, "owner", "",
		"the subscription's owner: needed to create one, or if several users have one of this name")
	existing := []*cobra.Command{
		newSubscriptionShow(c, sel), newSubscriptionWhy(c, sel), newSubscriptionSet(c, sel), newSubscriptionRemove(c, sel),
		newSubscriptionPeek(c, sel), newSubscriptionSkip(c, sel), newSubscriptionPurge(c, sel), newSubscriptionPause(c, sel),
		newSubscriptionResume(c, sel), newSubscriptionUndelete(c, sel), newSubscriptionSeek(c, sel), newSubscriptionExport(c, sel),
	}
	for _, cmd := range existing {
		cmd.Flags().Uint64Var(&sel.id, "id", 0, "subscription ID, if several have this name")
	}
	return Group(s, append([]*cobra.Command{newSubscriptionList(c, sel), newSubscriptionCreate(c, sel)}, existing...)...)
}

// selection holds the flags that choose among subscriptions with the same name.
type selection struct {
	owner string
	id    uint64
}

func (s *selection) ref(name string) admin.SubscriptionRef {
	return admin.SubscriptionRef{Name: name, Owner: s.owner, ID: s.id}
}

func newSubscriptionList(c *common, sel *selection) *cobra.Command {
	deleted, risk, idleFlag := false, false, ""
	cmd := &cobra.Command{
		Use:     "ls",
		Aliases: []string{"list"},
		Short:   "List durable subscriptions and queues with their backlogs and limits",
		Example: `  posthouse subscription ls
  posthouse subscription ls --owner alice
  posthouse subscription ls --output json | jq '.[] | select(.unreported > 0)'
  posthouse subscription ls --risk
  posthouse subscription ls --idle 7d`,
		Args: cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			if (deleted && risk) || ((deleted || risk) && idleFlag != "") {
				return usage("pass only one of --deleted, --risk and --idle")
			}
			minIdle, err := model.ParseDuration(cmp.Or(idleFlag, "0s"))
			if err != nil {
				return usage("--idle: %w", err)
			}
			all, err := c.admin.Subscriptions(cmd.Context(), admin.ListSubscriptionsRequest{Deleted: deleted})
			if err != nil {
				return err
			}
			all = slices.DeleteFunc(all, func(s admin.Subscription) bool { return sel.owner != "" && s.Owner != sel.owner })
			switch {
			case deleted:
				return printResult(c.out, all, printDeleted)
			case risk:
				return printResult(c.out, atRisk(all), printRisk)
			case idleFlag != "":
				return printResult(c.out, idle(all, minIdle, time.Now()), printIdle)
			}
			return printResult(c.out, all, printSubscriptions)
		},
	}
	cmd.Flags().BoolVar(&deleted, "deleted", false, "list removed subscriptions that can be restored")
	cmd.Flags().BoolVar(&risk, "risk", false, "list subscriptions that will reach a limit at the current rates, soonest first")
	cmd.Flags().StringVar(&idleFlag, "idle", "", "list subscriptions without a subscriber for at least `DURATION`, longest first")
	return cmd
}

func printSubscriptions(w io.Writer, all []admin.Subscription) {
	t := newTable(w, "NAME", "OWNER", "ADDRESS", "STATE", "BACKLOG", "LIMIT", "SIZE", "LIMIT", "OLDEST", "DROPPED", "ATTACHED", "BLOCKED")
	for _, s := range all {
		t.row(s.Name, s.Owner, s.Address, s.State, human.Count(s.Messages), human.Limit(model.Count, s.Limits.MaxMessages),
			config.FormatSize(int64(s.Bytes)), human.Limit(model.Bytes, s.Limits.MaxBytes), s.OldestAge, lossText(&s),
			attachmentText(&s), reasonsText(s.BlockedReasons))
	}
	t.flush()
}

func newSubscriptionShow(c *common, sel *selection) *cobra.Command {
	return &cobra.Command{
		Use:     "show NAME",
		Short:   "Show the details of a subscription or queue",
		Example: "  posthouse subscription show billing",
		Args:    cobra.ExactArgs(1),
		RunE: runAndPrint(c, func(ctx context.Context, args []string) (admin.Subscription, error) {
			return c.admin.Subscription(ctx, sel.ref(args[0]))
		}, printSubscription),
	}
}

func newSubscriptionCreate(c *common, sel *selection) *cobra.Command {
	var limits model.Limits
	cmd := &cobra.Command{
		Use:   "create NAME ADDRESS",
		Short: "Create a durable subscription ahead of its subscriber",
		Long: `Create a durable subscription. It stores every message that is published after the command returns.
A client attaches to it with the link property posthouse:subscription=NAME, as "posthouse sub ADDRESS --durable NAME" does.
For a JMS client with a client ID, name it CLIENT-ID/NAME. For other clients, CONTAINER-ID/LINK-NAME works the same way.
Only its owner can attach. --owner is required, except on a node without logins, where the default is "anonymous".

A broker rule with the mode in fills an address while any of its backlogs has room. So a further subscription can make a full
one drop messages. The command then names them, and asks.`,
		Example: `  posthouse subscription create billing orders --max-messages 50000 --max-age 3d
  posthouse subscription create workers orders --shared
  posthouse subscription create audit orders --start earliest
  posthouse subscription create urgent orders --selector "priority = 'high' AND region = 'eu'"`,
		Args: cobra.ExactArgs(2),
	}
	readLimits := limitFlags(cmd.Flags(), &limits)
	selector := cmd.Flags().String("selector", "", selectorUsage)
	shared := cmd.Flags().Bool("shared", false, "let several consumers attach; each message goes to one of them")
	start := cmd.Flags().String("start", "latest", "where to start among the retained messages: "+positionUsage)
	confirm := newConfirmation(cmd)
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		position, err := parsePosition("start", *start)
		if err := cmp.Or(err, readLimits()); err != nil {
			return err
		}
		request := admin.CreateSubscriptionRequest{Name: args[0], Address: args[1], Selector: *selector, Owner: sel.owner, Limits: limits}
		request.Shared = *shared
		request.Start = position
		if ok, err := confirm.proceed(func() (preview, error) {
			p, err := c.admin.PreviewSubscription(cmd.Context(), request)
			var losses []string
			for _, rule := range p.BrokerRules {
				losses = append(losses, loss.OfBrokerRule(rule)...)
			}
			return c.previewOf(p, losses...), err
		}); !ok {
			return err
		}
		s, err := c.admin.CreateSubscription(cmd.Context(), request)
		if err != nil {
			return err
		}
		warnIgnoredLimits(cmd.ErrOrStderr(), limits, s.Limits, "the subscription already existed or the policy caps it")
		return printResult(c.out, s, printSubscription)
	}
	return cmd
}

func newSubscriptionSet(c *common, sel *selection) *cobra.Command {
	var limits model.Limits
	var reset bool
	cmd := &cobra.Command{
		Use:   "set NAME",
		Short: "Change the limits of a subscription or queue",
		Long: `Change the given limits and keep the others. The subscriber does not need to reconnect. A limit below the current
backlog takes effect at once: with drop-oldest, the leader drops the oldest messages and notifies the subscriber.
The command asks before it drops messages or removes the subscription. --dry-run shows the effect and changes nothing.
Limits set here override those that the subscriber requests, until --reset clears them.`,
		Example: "  posthouse subscription set billing --max-messages 200000\n  posthouse subscription set billing --max-age 12h --dry-run",
		Args:    cobra.ExactArgs(1),
	}
	readLimits := limitFlags(cmd.Flags(), &limits)
	confirm := newConfirmation(cmd)
	cmd.Flags().BoolVar(&reset, "reset", false, "first clear all limits that an operator set earlier")
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		if err := readLimits(); err != nil {
			return err
		}
		if limits == (model.Limits{}) && !reset {
			return usage("nothing to change: pass at least one limit, such as --max-messages 50000")
		}
		change := admin.SetLimitsRequest{SubscriptionRef: sel.ref(args[0]), Limits: limits, Reset: reset}
		if ok, err := confirm.proceed(func() (preview, error) {
			p, err := c.admin.PreviewLimits(cmd.Context(), change)
			return preview{losses: limitsLosses(p), print: func() error { return printResult(c.out, p, printLimitsPreview) }}, err
		}); !ok {
			return err
		}
		s, err := c.admin.SetLimits(cmd.Context(), change)
		if err != nil {
			return err
		}
		return printResult(c.out, s, printSubscription)
	}
	return cmd
}

func printSubscription(w io.Writer, s admin.Subscription) {
	fmt.Fprintf(w, "%s on %s\n", s.Name, s.Address)
	t := newTable(w, "  owner", s.Owner)
	if s.Creator != "" {
		t.row("  charged to", s.Creator)
	}
	if s.Selector != "" {
		t.row("  selector", human.Escape(s.Selector))
	}
	switch {
	case s.AutoCreated:
		t.row("  type", "queue, auto-created by a client")
	case s.NonDurable:
		t.row("  type", "shared, removed with its last consumer")
	case s.Shared:
		t.row("  type", "shared")
	}
	t.row("  state", s.State)
	t.row("  created", s.Created.Local().Format(time.DateTime))
	t.row("  namespace", human.Escape(s.Namespace))
	t.row("  shard", s.Shard)
	t.row("  attached", attachmentText(&s))
	if len(s.ActiveNodes) > 0 || s.Standby > 0 {
		t.row("  active", fmt.Sprintf("%d at %s; %d on standby", s.Consumers-s.Standby, none(strings.Join(s.ActiveNodes, ", ")), s.Standby))
	}
	if s.DetachedSince != nil {
		t.row("  idle since", timeText(s.DetachedSince))
	}
	if s.PartitionLoss != nil {
		t.row("  partition loss", partitionLossText(s.PartitionLoss))
	}
	if s.Error != "" {
		t.row("  statistics", "unavailable: "+s.Error)
		t.flush()
		return
	}
	t.row("  backlog", fmt.Sprintf("%s, %s", human.Plural(s.Messages, "message"), config.FormatSize(int64(s.Bytes))))
	t.row("  oldest", s.OldestAge)
	t.row("  in flight", human.Count(s.InFlight))
	for i, w := range s.BlockedReasons {
		t.row([2]string{"  blocked", ""}[min(i, 1)], w.Text)
	}
	t.row("  enqueued", fmt.Sprintf("%s = acknowledged %s + dropped %s + backlog %s", human.Count(s.Enqueued),
		human.Count(s.Acknowledged), human.Count(s.Dropped), human.Count(s.Messages)))
	if s.Seeks > 0 {
		t.row("  seeks", human.Count(s.Seeks)+"; the counters start at the last one")
	}
	t.row("  dropped", droppedText(&s))
	if s.UnknownGap != "" {
		t.row("  gap", unknownGapText(s.UnknownGap)+"; not yet reported to the subscriber")
	}
	if s.LimitDrops != nil {
		t.row("  dropped by limits", limitDropsText(s.LimitDrops))
	}
	if s.Forecast != nil {
		t.row("  flow", flowText(s.Forecast))
		t.row("  next limit", forecastText(s.Forecast))
	}
	if s.Overflowing != nil {
		t.row("  overflowing", overflowText(&s))
	}
	if s.Queue {
		t.row("  limits", queueLimitsText(s.Limits))
	} else {
		t.row("  limits", limitsText(s.Limits))
	}
	if s.Warning != "" {
		t.row("  warning", s.Warning)
	}
	t.row("  pinned on disk", config.FormatSize(int64(s.PinnedBytes)))
	t.flush()
}

func droppedText(s *admin.Subscription) string {
	if s.Dropped == 0 {
		return "nothing"
	}
	var parts []string
	for cause, n := range s.Causes {
		parts = append(parts, fmt.Sprintf("%s: %s", cause, human.Count(n)))
	}
	sort.Strings(parts)
	return fmt.Sprintf("%s (%s); %s not yet reported to the subscriber", human.Count(s.Dropped), strings.Join(parts, ", "),
		human.Count(s.Unreported))
}

// overflowText describes why a subscription drops new messages.
func overflowText(s *admin.Subscription) string {
	text := fmt.Sprintf("since %s, at %s; %s dropped", s.Overflowing.Since.Local().Format(time.DateTime),
		s.Overflowing.Cause, human.Plural(s.Overflowing.Dropped, "new message"))
	if s.Limits.Overflow == model.OverflowSuspend {
		text += "; run `posthouse subscription resume " + s.Name + "`"
	}
	return text
}

// lossText summarizes a subscription's losses: its dropped messages, plus the upper bound on its partition loss.
func lossText(s *admin.Subscription) string {
	text := human.Count(s.Dropped)
	switch i := s.PartitionLoss; {
	case s.UnknownGap != "", i != nil && i.PendingNodes > 0:
		text += " + unknown"
	case i != nil && i.AtMost > 0:
		text += " + at most " + human.Count(i.AtMost)
	}
	return text
}

func partitionLossText(i *admin.PartitionLoss) string {
	text := fmt.Sprintf("at most %s, at nodes that were partitioned when it was created; "+
		"%s not yet reported to the subscriber", human.Plural(i.AtMost, "message"), human.Count(i.Unreported))
	if i.PendingNodes > 0 {
		text += fmt.Sprintf("; an unknown number at %s (crashed or still partitioned)", human.Plural(i.PendingNodes, "node"))
	}
	return text
}

// subscriptionRef refers to a subscription. owner may be empty if the name is unique.
func subscriptionRef(name, owner string) admin.SubscriptionRef {
	return admin.SubscriptionRef{Name: name, Owner: owner}
}
