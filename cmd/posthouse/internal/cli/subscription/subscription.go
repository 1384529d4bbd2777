// Package subscription implements the commands for durable subscriptions, queues and dead letters. These commands share a package
// because the admin API treats every queue, including a dead-letter queue, as a subscription owned by admin.QueueOwner.
package subscription

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"sort"
	"strings"
	"time"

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

// Commands returns the subscription, queue, dlq, find and disk commands.
func Commands(env *command.Env) []*cobra.Command {
	return env.UseAdminAPI(newSubscription(env), newQueue(env), newDeadLetters(env), newFind(env), newDisk(env))
}

func newSubscription(env *command.Env) *cobra.Command {
	s := &cobra.Command{
		Use:     "subscription",
		Aliases: []string{"subscriptions", "subs"},
		Short:   "Manage durable subscriptions and queues",
		Example: "  posthouse subscription ls",
	}
	sel := new(selection)
	s.PersistentFlags().StringVar(&sel.owner, "owner", "",
		"user who owns the subscription; needed for create, or if several users use this name")
	existing := append(sharedVerbs(env, sel), newSubscriptionRemove(env, sel), newSubscriptionUndelete(env, sel))
	for _, cmd := range existing {
		cmd.Flags().Uint64Var(&sel.id, "id", 0, "subscription ID, if several subscriptions have this name")
	}
	return command.Group(s, append([]*cobra.Command{newSubscriptionList(env, sel), newSubscriptionCreate(env, sel)}, existing...)...)
}

// sharedVerbs returns the subcommands that `posthouse subscription` and `posthouse queue` have in common. The help is written for
// a subscription, and newQueue rewrites it with queueWords.
func sharedVerbs(env *command.Env, sel *selection) []*cobra.Command {
	return []*cobra.Command{
		newShow(env, sel), newWhy(env, sel), newSet(env, sel), newPause(env, sel), newResume(env, sel),
		newPeek(env, sel), newMessage(env, sel), newExport(env, sel),
		newSkip(env, sel), newPurge(env, sel), newSeek(env, sel), newDrops(env, sel), newRedeliver(env, sel),
	}
}

// selection holds the flags that choose among subscriptions with the same name.
type selection struct {
	owner string
	id    uint64
}

func (s *selection) ref(name string) admin.SubscriptionRef {
	return admin.SubscriptionRef{Name: name, Owner: s.owner, ID: s.id}
}

// followUpCommand returns a suggested command that selects a subscription or queue in the same way as the user's command did.
func followUpCommand(verb string, ref admin.SubscriptionRef) string {
	text := model.HintCommand(verb, ref.Name, ref.Owner)
	if ref.ID != 0 && ref.Owner != admin.QueueOwner { // The queue commands have no --id.
		text += fmt.Sprint(" --id ", ref.ID)
	}
	return text
}

func newSubscriptionList(env *command.Env, sel *selection) *cobra.Command {
	deleted, risk, idleFlag := false, false, ""
	cmd := &cobra.Command{
		Use:     "ls",
		Aliases: []string{"list"},
		Short:   "List durable subscriptions and queues with their backlogs and limits",
		Long: `List durable subscriptions and queues with their backlogs and limits. A user without the role monitor sees only the
subscriptions that the user owns, and the queues that the user may receive from.

On a terminal, long names, owners and addresses are shortened to fit, unless two different ones would then look the same. To
see them whole, pipe the output or pass --output json.

ADDRESS shows "(queue)" for a queue, because the name of a queue is its address.
USED shows how full the backlog is, as a percentage of max-messages, max-bytes or max-age, whichever percentage is highest.
STATUS shows the main reason why the subscription is blocked. If it is not blocked, STATUS shows the number of consumers,
or "no-consumer" if there are none.`,
		Example: `  posthouse subscription ls
  posthouse subscription ls --owner alice
  posthouse subscription ls --output json | jq '.[] | select(.unreported > 0)'
  posthouse subscription ls --risk
  posthouse subscription ls --idle 7d`,
		Args: cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			if (deleted && risk) || ((deleted || risk) && idleFlag != "") {
				return exit.Usagef("pass only one of --deleted, --risk and --idle")
			}
			minIdle, err := model.ParseDuration(cmp.Or(idleFlag, "0s"))
			if err != nil {
				return exit.Usagef("--idle: %w", err)
			}
			all, err := env.Admin.Subscriptions(cmd.Context(), admin.ListSubscriptionsRequest{Deleted: deleted})
			if err != nil {
				return err
			}
			all = slices.DeleteFunc(all, func(s admin.Subscription) bool { return sel.owner != "" && s.Owner != sel.owner })
			// Warn about unresponsive shards from a copy of the full list. --risk and --idle filter the list in place, and may
			// remove the very subscriptions whose shard did not respond.
			defer warnOfMissingShards(cmd.ErrOrStderr(), slices.Clone(all))
			switch {
			case deleted:
				return printList(env, all, printDeleted)
			case risk:
				return printList(env, atRisk(all), printRisk)
			case idleFlag != "":
				return printList(env, idle(all, minIdle, time.Now()), printIdle)
			}
			return printList(env, all, printSubscriptions)
		},
	}
	cmd.Flags().BoolVar(&deleted, "deleted", false, "list removed subscriptions that can be restored")
	cmd.Flags().BoolVar(&risk, "risk", false, "list subscriptions that are at a limit or will reach one, soonest first")
	cmd.Flags().StringVar(&idleFlag, "idle", "", "list subscriptions without a subscriber for at least `DURATION`, longest first")
	return cmd
}

// printSubscriptions prints the table of subscription ls. Like the other tables of this package, it has only the columns that fit
// in 100 characters.
func printSubscriptions(w io.Writer, all []admin.Subscription, width int) {
	t := newListTable("NAME", "OWNER", "ADDRESS", "BACKLOG", "SIZE", "USED", "DROPPED", "STATUS")
	for _, s := range all {
		t.row(s.Name, s.Owner, addressText(&s), ifKnown(&s, human.Count(s.Messages)), ifKnown(&s, config.FormatSize(int64(s.Bytes))),
			ifKnown(&s, output.UsedText(&s)), ifKnown(&s, lossText(&s)), output.StatusText(&s))
	}
	t.print(w, width)
}

// addressText returns the cell for ADDRESS. To keep the table narrow, it does not repeat a queue's name, which is also its
// address.
func addressText(s *admin.Subscription) string {
	if s.Queue {
		return "(queue)"
	}
	return shortList(s.Source())
}

// shortList abbreviates a long list of addresses, which would widen every row of a table.
func shortList(list string) string {
	const maxBytes = 30
	first, _, isList := strings.Cut(list, ",")
	if !isList || len(list) <= maxBytes {
		return list
	}
	return fmt.Sprintf("%s and %d more", first, model.CountElements(list)-1)
}

func newShow(env *command.Env, sel *selection) *cobra.Command {
	var allLimits bool
	cmd := &cobra.Command{
		Use:   "show NAME",
		Short: "Show the details of a subscription or queue",
		Long: `Show the details of a subscription or queue. The output includes the four main limits, and any other limit that
differs from its built-in default. To see every limit, pass --all-limits or --output json.`,
		Example: "  posthouse subscription show billing\n  posthouse subscription show billing --all-limits",
		Args:    cobra.ExactArgs(1),
		RunE: command.RunAndPrint(env, func(ctx context.Context, args []string) (admin.Subscription, error) {
			return env.Admin.Subscription(ctx, sel.ref(args[0]))
		}, func(w io.Writer, s admin.Subscription) { printDetails(w, s, allLimits) }),
	}
	cmd.Flags().BoolVar(&allLimits, "all-limits", false, "also show the limits that have their defaults")
	return cmd
}

func newSubscriptionCreate(env *command.Env, sel *selection) *cobra.Command {
	var limits model.Limits
	cmd := &cobra.Command{
		Use:   "create NAME ADDRESS",
		Short: "Create a durable subscription before its subscriber connects",
		Long: `Create a durable subscription. The subscription stores every message that is published after the command returns. ADDRESS is
an address, a pattern, or a comma-separated list of addresses and patterns within one namespace. If the subscription exists,
the command does not change it, and fails if the address, the selector or a limit that you pass differs.

Only the subscription's owner can attach to it. --owner is required, except on a node without logins, where the default
owner is "anonymous".

A client attaches with the link property posthouse:subscription=NAME, as "posthouse sub ADDRESS --durable NAME" does. For a
JMS client that has a client ID, name the subscription CLIENT-ID/NAME. For other clients, you can name it
CONTAINER-ID/LINK-NAME instead of setting the link property.

A broker rule with the mode "in" keeps receiving messages while any backlog of its address has room. A new subscription can
therefore cause a full backlog of the same address to drop messages. In that case, the command lists the affected backlogs,
and asks for confirmation.`,
		Example: `  posthouse subscription create billing orders --max-messages 50000 --max-age 3d
  posthouse subscription create workers orders --shared
  posthouse subscription create ledger 'orders.paid,orders.refund.#'
  posthouse subscription create audit orders --start earliest
  posthouse subscription create urgent orders --selector "priority = 'high' AND region = 'eu'"`,
		Args: cobra.ExactArgs(2),
	}
	readLimits := command.LimitFlags(cmd.Flags(), &limits)
	selector := cmd.Flags().String("selector", "", command.SelectorUsage)
	shared := cmd.Flags().Bool("shared", false, "let several consumers attach; each message goes to one of them")
	start := cmd.Flags().String("start", "latest", "where to start among the retained messages: "+command.PositionUsage)
	confirm := command.NewConfirmation(cmd)
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		position, err := command.ParsePosition("start", *start)
		if err := cmp.Or(err, readLimits()); err != nil {
			return err
		}
		request := admin.CreateSubscriptionRequest{Name: args[0], Address: args[1], Selector: *selector, Owner: sel.owner, Limits: limits}
		request.Shared = *shared
		request.Start = position
		if ok, err := confirm.Proceed(func() (command.Preview, error) {
			p, err := env.Admin.PreviewSubscription(cmd.Context(), request)
			var losses []string
			for _, rule := range p.BrokerRules {
				losses = append(losses, loss.OfBrokerRule(rule)...)
			}
			return env.PreviewOf(p, losses...), err
		}); !ok {
			return err
		}
		s, err := env.Admin.CreateSubscription(cmd.Context(), request)
		if err != nil {
			return err
		}
		return output.Print(env.Out, s, printSubscription)
	}
	return cmd
}

func newSet(env *command.Env, sel *selection) *cobra.Command {
	var limits model.Limits
	var reset bool
	cmd := &cobra.Command{
		Use:   "set NAME",
		Short: "Change the limits of a subscription",
		Long: `Change the limits that you pass, and leave the others unchanged. The subscriber does not need to reconnect. Limits that you
set here override the limits that a client requests, until you clear them with --reset. --overflow none clears only the mode,
so that the client's request or the default applies again.

If the backlog already exceeds a new retention limit, the limit takes effect immediately: with the overflow mode
drop-oldest, the oldest messages are dropped, and the subscriber is notified. The command asks for confirmation before it
lowers a limit or drops messages. --dry-run shows the effect and changes nothing.`,
		Example: `  posthouse subscription set billing --max-messages 200000
  posthouse subscription set billing --max-age 12h --dry-run`,
		Args: cobra.ExactArgs(1),
	}
	readLimits := command.LimitFlags(cmd.Flags(), &limits)
	confirm := command.NewConfirmation(cmd)
	// A queue gets no flags for editing addresses, selector or sharing, because a queue has one address and no selector, and is
	// always shared.
	isQueue := sel.owner == admin.QueueOwner
	var edit editFlags
	if !isQueue {
		cmd.Long += `

An owner without the role operator can change the limits that no operator has set, within the policy's caps. The values
count as the client's request, so a subscriber that requests the same limit replaces them when it attaches.`
		edit.add(cmd)
	}
	cmd.Flags().BoolVar(&reset, "reset", false, "first clear all limits that an operator set earlier; an owner clears the client's instead")
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		overflow := cmd.Flag("overflow").Value
		clearOverflow := overflow.String() == "none"
		if clearOverflow {
			_ = overflow.Set("") // a string flag accepts any value
		}
		if err := readLimits(); err != nil {
			return err
		}
		edits := slices.ContainsFunc(editFlagNames, cmd.Flags().Changed)
		setsLimits := limits != (model.Limits{}) || reset || clearOverflow
		switch {
		case edits && setsLimits:
			// Refuse the combination. An edit and a change of limits need separate requests, so a failure could leave the command
			// half done.
			return exit.Usagef("change the limits with one command, and the addresses, selector, sharing or owner with another")
		case edits:
			return runEdit(cmd, env, confirm, edit.request(cmd, sel.ref(args[0])))
		case !setsLimits:
			return exit.Usagef("nothing to change: pass a limit, such as --max-messages 50000; `%s --help` lists the flags", cmd.CommandPath())
		}
		change := admin.SetLimitsRequest{SubscriptionRef: sel.ref(args[0]), Limits: limits, Reset: reset, ClearOverflow: clearOverflow}
		if ok, err := confirm.Proceed(func() (command.Preview, error) {
			p, err := env.Admin.PreviewLimits(cmd.Context(), change)
			return command.Preview{
				Losses: append(limitsLosses(p), loss.OfReducedRetention(p)...),
				Print:  func() error { return output.Print(env.Out, p, printLimitsPreview) },
				Drops:  totalDrops(p).Messages,
				Recount: func() (uint64, error) {
					now, err := env.Admin.PreviewLimits(cmd.Context(), change)
					return totalDrops(now).Messages, err
				},
			}, err
		}); !ok {
			return err
		}
		return setLimits(cmd.Context(), env, change)
	}
	return cmd
}

// setLimits changes a subscription's limits, and prints the limits that have changed.
func setLimits(ctx context.Context, env *command.Env, change admin.SetLimitsRequest) error {
	before, err := env.Admin.Subscription(ctx, change.SubscriptionRef)
	// Ignore ErrForbidden, which names the role needed only for reading. SetLimits refuses the same user below, with an error
	// that names the role needed to change limits.
	if err != nil && !errors.Is(err, admin.ErrForbidden) {
		return err
	}
	after, err := env.Admin.SetLimits(ctx, change)
	if err != nil {
		return err
	}
	return output.Print(env.Out, after, func(w io.Writer, _ admin.Subscription) {
		printEdit(w, admin.SubscriptionEdit{Name: after.Name, Changes: human.LimitChanges(before.Limits, after.Limits), Warning: after.Warning})
	})
}

// continued is the label of a row that continues the previous row. The label is not empty, because Table prints "" as a dash.
const continued = " "

// title returns the escaped name of a subscription with its address, such as "billing on orders" or "queue jobs".
func title(s *admin.Subscription) string {
	if s.Queue {
		return "queue " + human.Escape(s.Name) // a queue is named by its address
	}
	return human.Escape(s.Name) + " on " + human.Escape(s.Source())
}

func printSubscription(w io.Writer, s admin.Subscription) { printDetails(w, s, false) }

func printDetails(w io.Writer, s admin.Subscription, allLimits bool) {
	fmt.Fprintln(w, title(&s))
	t := output.NewTable(w, "  state", stateText(&s))
	if s.Error != "" {
		t.Row("  statistics", "unavailable: "+s.Error)
	} else {
		addBacklogRows(t, &s, allLimits)
	}
	t.Row("  owner", s.Owner)
	if s.Creator != "" {
		t.Row("  creator", s.Creator)
	}
	if s.Selector != "" {
		t.Row("  selector", human.Escape(s.Selector))
	}
	if s.ExclusiveNode != "" {
		t.Row("  exclusive", "to a connection of node "+s.ExclusiveNode)
	}
	switch {
	case s.Bound:
		t.Row("  type", "queue, bound to exchanges")
	case s.AutoCreated && s.Creator == "":
		// Without a creator, do not claim that a client created the queue. Either an operator created it, or the user is not
		// allowed to see the creator.
		t.Row("  type", "queue, not declared in the policy")
	case s.AutoCreated:
		t.Row("  type", "queue, auto-created by a client")
	case s.NonDurable:
		t.Row("  type", "shared, removed with its last consumer")
	case s.Shared:
		t.Row("  type", "shared")
	}
	t.Row("  created", s.Created.Local().Format(time.DateTime))
	t.Row("  namespace", human.Namespace(s.Namespace))
	t.Row("  shard", s.Shard)
	t.Row("  attached", output.AttachmentText(&s))
	if len(s.ActiveNodes) > 0 || s.Standby > 0 {
		t.Row("  active", fmt.Sprintf("%d at %s; %d on standby",
			s.Consumers-s.Standby, output.OrNone(strings.Join(s.ActiveNodes, ", ")), s.Standby))
	}
	if s.IdleSince != nil {
		t.Row("  idle since", timeText(s.IdleSince))
	}
	if s.PartitionLoss != nil {
		t.Row("  partition loss", partitionLossText(s.PartitionLoss))
	}
	if s.Error == "" {
		addCounterRows(t, &s)
	}
	t.Flush()
}

// stateText returns the state of a subscription, including a pause and the effect of a limit that the backlog has reached.
func stateText(s *admin.Subscription) string {
	state, conjunction := s.State, ", but "
	isPaused := slices.ContainsFunc(s.BlockedReasons, func(r admin.BlockedReason) bool { return r.Reason == "paused" })
	if isPaused && state == "active" {
		state, conjunction = "paused", ", and "
	}
	blocked := s.Summary().Blocked
	switch atLimit := human.LimitState(blocked); {
	case blocked == "suspended" && state == "active":
		return atLimit // "active, but suspended" would contradict itself
	case atLimit != "":
		return state + conjunction + atLimit
	}
	return state
}

// addBacklogRows adds the backlog's size and limits, and the reasons why delivery is blocked.
func addBacklogRows(t *output.Table, s *admin.Subscription, allLimits bool) {
	t.Row("  backlog", fmt.Sprintf("%s, %s", human.Plural(s.Messages, "message"), config.FormatSize(int64(s.Bytes))))
	label := "  limits"
	for _, line := range output.LimitLines(s.Limits, s.ExpiresOnlyIfEmpty, allLimits) {
		t.Row(label, line)
		label = continued
	}
	t.Row("  oldest", s.OldestAge)
	t.Row("  in flight", human.Count(s.InFlight))
	label = "  blocked"
	if output.ReasonsText(s.BlockedReasons) == "" {
		label = "  idle"
	}
	for _, reason := range s.BlockedReasons {
		t.Row(label, reason.String())
		label = continued
	}
	if s.Warning != "" {
		t.Row("  warning", s.Warning)
	}
}

// addCounterRows adds the counters of enqueued and dropped messages, and the forecast.
func addCounterRows(t *output.Table, s *admin.Subscription) {
	t.Row("  enqueued", enqueuedText(s))
	if s.Seeks > 0 {
		t.Row("  seeks", human.Count(s.Seeks)+"; acknowledged messages are counted from the last one")
	}
	t.Row("  dropped", droppedText(s))
	if s.DroppedThrough != 0 {
		t.Row("  dropped range", fmt.Sprintf("sequence numbers %d-%d; see `%s`",
			s.DroppedFrom, s.DroppedThrough, s.HintCommand("drops")))
		t.Row("  recoverable", fmt.Sprintf("%s, %s; %s redelivered", human.Plural(s.Recoverable.Messages, "message"),
			config.FormatSize(int64(s.Recoverable.Bytes)), human.Count(s.Redelivered)))
	}
	if s.UnknownGap != "" {
		t.Row("  gap", output.UnknownGapText(s.UnknownGap)+"; not yet reported to the subscriber")
	}
	if s.LimitDrops != nil {
		t.Row("  limit drops", limitDropsText(s.LimitDrops))
	}
	if s.Forecast != nil {
		t.Row("  flow", flowText(s.Forecast))
		t.Row("  next limit", forecastText(s))
	}
	if s.Overflowing != nil {
		t.Row("  overflowing", overflowText(s))
	}
	t.Row("  pinned on disk", config.FormatSize(int64(s.PinnedBytes)))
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
		text += "; run `" + s.HintCommand("resume") + "`"
	}
	return text
}

// lossText returns a subscription's number of dropped messages, and adds any loss whose exact size is unknown, as in "12 + at
// most 3" or "12 + unknown".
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

// enqueuedText breaks the enqueued messages down into acknowledged, dropped, superseded and backlog.
func enqueuedText(s *admin.Subscription) string {
	text := fmt.Sprintf("%s = acknowledged %s + dropped %s", human.Count(s.Enqueued), human.Count(s.Acknowledged), human.Count(s.Dropped))
	if s.Superseded > 0 {
		text += " + superseded " + human.Count(s.Superseded)
	}
	return text + " + backlog " + human.Count(s.Messages)
}
