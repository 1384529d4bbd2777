package messaging

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/command"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/exit"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/output"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/target"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/human"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/loss"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/client"
)

type sub struct {
	connector
	durable     string
	shared      bool
	containerID string
	limits      model.Limits
	count       int
	idle        time.Duration
	credit      int32
	unsubscribe bool
	snippet     string
	selector    string
	since       string
	confirm     *command.Confirmation
}

func newSub(env *command.Env) *cobra.Command {
	s := &sub{Env: env}
	cmd := &cobra.Command{
		Use:     "sub ADDRESS",
		Aliases: []string{"subscribe"},
		Short:   "Subscribe and print messages",
		Long: `Subscribe to ADDRESS, and print and acknowledge each message. With --output json, the field "encoded" has the
complete AMQP message in base64, and "posthouse pub --import" can publish the output again.

ADDRESS may be a wildcard pattern, in which * matches one word and a final # matches any number of words. With a pattern,
the command prints the address and a tab before each message. With --durable or --since, ADDRESS may also be a list, such as
orders.paid,orders.refund.#.

With --durable NAME, the subscription remains after the command exits (Ctrl-C, --count or --idle), unless you pass
--unsubscribe. The cluster stores messages for the subscription, and delivers them when you subscribe with the same NAME again,
at any node. If messages were lost to a limit or a network partition, the command reports the gap before the next message.

Retention limits such as --max-messages are saved with the subscription, and messages that exceed them are dropped. The
command therefore asks for confirmation before it lowers a limit. To read only a few messages, use --count instead.

With --shared, several consumers can attach to NAME at once, and each message goes to one of them. --unsubscribe fails while
another consumer is attached.

With --since, the command first replays the messages that the policy has retained (retain-age, retain-bytes), and then
prints new messages. No subscription remains afterwards, unless you also pass --durable. In that case, --since applies only
if the subscription NAME does not exist yet.

If the connected node fails, the command reconnects to another node in --url. A message can then be printed twice, if its
acknowledgement was lost. Without --idle, the command keeps trying to reconnect for as long as the outage lasts. With
--idle, the outage does not count as idle time, and the command fails if it cannot attach again within --timeout.

To list or manage subscriptions, use "posthouse subscription". If an address has the name of one of those subcommands, such
as ls, put -- before the address.`,
		Example: `  posthouse sub orders
  posthouse sub orders --durable billing --max-messages 100000 --max-age 3d
  posthouse sub orders --durable billing --count 10 --output json
  posthouse sub orders --durable workers --shared
  posthouse sub orders --selector "priority = 'high'"
  posthouse sub 'orders.#'
  posthouse sub orders --since 1h --idle 1s             # print the last hour, and exit
  posthouse sub orders --count 1 --trace frames
  posthouse sub orders --durable billing --print jms   # print a Qpid JMS program`,
		Args: cobra.MatchAll(refuseSubcommand, cobra.ExactArgs(1)),
	}
	f := cmd.Flags()
	f.IntVarP(&s.count, "count", "n", 0, "exit after this many messages")
	f.Var((*command.Duration)(&s.idle), "idle", "exit after this long without a message")
	f.StringVar(&s.selector, "selector", "", command.SelectorUsage)
	cmd.PreRun = command.WarnOfSelector
	f.StringVar(&s.since, "since", "", "replay retained messages from: earliest, a duration ago (1h), a time, or a sequence number")
	f.StringVar(&s.snippet, "print", "", "print an equivalent program instead of subscribing: go, jms, python or rhea")

	f.StringVar(&s.durable, "durable", "", "name of the durable subscription to create or resume")
	f.BoolVar(&s.shared, "shared", false, "share the durable subscription with other consumers")
	f.BoolVar(&s.unsubscribe, "unsubscribe", false, "delete the subscription on exit")
	s.confirm = command.NewConfirmationWithoutDryRun(cmd)
	command.GroupFlags(f, "Durable subscription", "durable", "shared", "unsubscribe", "yes")

	readLimits := command.LimitFlags(f, &s.limits)

	f.Int32Var(&s.credit, "credit", 100, "link credit: how many messages to prefetch")
	f.StringVar(&s.containerID, "container-id", "", "container-id of the connection (default: random)")
	s.frames.addFlags(f)
	command.GroupFlags(f, "AMQP", "credit", "container-id", "trace")
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		if err := readLimits(); err != nil {
			return err
		}
		if cmd.Flags().Changed("since") {
			var err error
			if s.since, err = command.ParsePosition("since", s.since); err != nil {
				return err
			}
		}
		if s.since != "" && s.snippet != "" {
			return exit.Usagef("--print does not support --since; add the link property posthouse:start to the program")
		}
		if s.durable == "" && s.since == "" && s.limits != (model.Limits{}) {
			return exit.Usagef("%s; limits such as --max-messages bound what a subscription stores, and require --durable NAME", countHint)
		}
		if s.shared && (s.durable == "" || s.snippet != "") {
			return exit.Usagef("--shared requires --durable NAME, and does not work with --print")
		}
		if cmd.Flags().Changed("selector") && s.selector == "" {
			return exit.Usagef("--selector: the value is empty; give one, or omit the flag")
		}
		if s.unsubscribe && s.durable == "" {
			return exit.Usagef("--unsubscribe requires --durable NAME")
		}
		if err := cmp.Or(command.AtLeast("count", s.count, 0), command.AtLeast("credit", s.credit, 1)); err != nil {
			return err
		}
		if s.snippet != "" {
			t, err := s.Server.Resolve(target.AMQP)
			if err != nil {
				return err
			}
			return printSnippet(cmd.OutOrStdout(), s.snippet, t, args[0], s.durable, s.selector, s.limits)
		}
		return s.run(cmd, args[0])
	}
	return cmd
}

// refuseSubcommand rejects command lines such as `sub ls`, where the user meant sub as an abbreviation of subscription.
func refuseSubcommand(cmd *cobra.Command, args []string) error {
	if len(args) == 0 || cmd.ArgsLenAtDash() == 0 {
		return nil
	}
	if _, rest, err := cmd.Root().Find([]string{"subscription", args[0]}); err == nil && len(rest) == 0 {
		return fmt.Errorf("did you mean `posthouse subscription %s`? For the address %q, write `posthouse sub -- %[2]s`",
			strings.Join(args, " "), args[0])
	}
	return nil
}

func (s *sub) run(cmd *cobra.Command, address string) error {
	ctx := cmd.Context()
	c, err := s.connect(cmd, s.containerID, s.durable != "")
	if err != nil {
		return err
	}
	defer c.Close()
	consumer, err := s.subscribe(ctx, c, address)
	if err != nil {
		return explainAttach(err)
	}
	fmt.Fprint(s.stderr, s.hints.sameName(ctx, s.durable))
	if notice := consumer.StartNotice(); notice != "" {
		fmt.Fprintf(s.stderr, "warning: --since: %s\n", human.Escape(notice))
	}
	received, err := s.printAll(ctx, consumer, cmd.OutOrStdout())
	if s.unsubscribe {
		err = cmp.Or(err, consumer.Unsubscribe(context.WithoutCancel(ctx)))
	} else {
		err = cmp.Or(err, consumer.Close())
	}
	if s.Out.Format == "text" {
		fmt.Fprintln(s.stderr, human.Plural(received, "message"))
	}
	return err
}

// countHint is for users who know --max-messages from Kafka's console consumer, where the flag means --count.
const countHint = "to read only N messages, use --count N"

// subscribe attaches the consumer, and asks for confirmation before lowering a limit of an existing subscription. The user may
// have no access to the admin API, so the command cannot look up the current limits. Instead, it first attaches with
// RefuseLowerLimits. If the node refuses, the command prompts, and attaches again without that option.
func (s *sub) subscribe(ctx context.Context, c *client.Client, address string) (*client.Consumer, error) {
	subscription := client.Subscription{
		Address: address, Durable: s.durable, Shared: s.shared, Selector: s.selector,
		Limits: clientLimits(s.limits), Start: startPosition(s.since), Prefetch: int(s.credit), StopAfter: s.count,
		RefuseLowerLimits: !s.confirm.Yes,
	}
	consumer, err := c.Subscribe(ctx, subscription)
	refusal, isRefused := errors.AsType[*client.Error](err)
	if !isRefused || refusal.Info["lowers"] == nil {
		return consumer, err
	}
	text := loss.OfLowering(s.durable, fmt.Sprint(refusal.Info["lowers"])) + ", which lasts and can drop its backlog"
	if s.limits.MaxMessages != 0 {
		text += "; " + countHint
	}
	if ok, err := s.confirm.Proceed(func() (command.Preview, error) { return s.PreviewLosses(text), nil }); !ok {
		return nil, err
	}
	subscription.RefuseLowerLimits = false
	return c.Subscribe(ctx, subscription)
}

// startPosition converts a result of command.ParsePosition to a client.Position. "" gives the zero Position.
func startPosition(text string) client.Position {
	switch start, _ := model.ParseStart(text); {
	case text == "latest":
		return client.Latest()
	case start.Earliest:
		return client.Earliest()
	case start.Seq != 0:
		return client.AtSequence(start.Seq)
	case start.Ago != 0:
		return client.Ago(start.Ago)
	case !start.Time.IsZero():
		return client.AtTime(start.Time)
	}
	return client.Position{}
}

// printAll prints and acknowledges messages until an interrupt, --count or --idle. It returns the number of messages.
func (s *sub) printAll(ctx context.Context, consumer *client.Consumer, out io.Writer) (int, error) {
	for received := 0; ; received++ {
		d, err := s.receive(ctx, consumer)
		if err != nil {
			if ctx.Err() != nil || errors.Is(err, client.ErrStopped) || errors.Is(err, errIdle) {
				return received, nil
			}
			return received, err
		}
		if err := s.printMessage(viewOf(d, s.stderr), out, s.stderr); err != nil {
			return received, err
		}
		_ = d.Ack() // Ack fails only if the link has ended, which the client reports
	}
}

// viewOf returns the printable form of a delivery, and warns if part of the message cannot be decoded.
func viewOf(d *client.Delivery, stderr io.Writer) output.MessageView {
	view := output.NewMessageView(d.Raw)
	if d.DecodeError != nil {
		fmt.Fprintf(stderr, "warning: only part of the next message can be shown; --output json has all of it in \"encoded\": %.200s\n",
			human.Escape(d.DecodeError.Error()))
		described, _ := output.DecodeMessage(d.Encoded)
		view = output.NewMessageView(described)
	}
	// Include the raw message, because the output may be the only copy once the message is acknowledged.
	view.Encoded = d.Encoded
	view.Expires = output.ExpiryOf(d.Raw, time.Now()) // The node has already reduced the TTL by the time that the message was stored for.
	// NewMessageView read the gap from the message's annotation. Use d.Gap instead, which also accounts for failovers.
	view.Gap = d.Gap
	// NewMessageView read Redelivered from the message's header. Use d.Redelivered instead, because a direct message's header is
	// set by the publisher, and says nothing about redelivery.
	view.Redelivered = d.Redelivered
	return view
}

var errIdle = errors.New("--idle has passed")

// receive returns the next delivery. It returns errIdle if the link stayed attached for all of --idle without a delivery.
func (s *sub) receive(ctx context.Context, consumer *client.Consumer) (*client.Delivery, error) {
	if s.idle <= 0 {
		return consumer.Receive(ctx)
	}
	const checkInterval = 100 * time.Millisecond
	start := time.Now()
	lastAttached := start
	for {
		waitCtx, cancel := context.WithTimeout(ctx, min(s.idle, checkInterval))
		d, err := consumer.Receive(waitCtx)
		cancel()
		if !errors.Is(err, context.DeadlineExceeded) || ctx.Err() != nil {
			return d, err
		}
		attached := consumer.AttachedSince()
		switch {
		case attached.IsZero() && time.Since(lastAttached) >= s.Timeout:
			return nil, fmt.Errorf("not attached for %v (--timeout), so messages may be waiting; see `posthouse cluster status`", s.Timeout)
		case attached.IsZero():
			// An outage does not count as idle time, because messages may be waiting in the backlog.
		case min(time.Since(start), time.Since(attached)) >= s.idle:
			return nil, errIdle
		default:
			lastAttached = time.Now()
		}
	}
}

func (s *sub) printMessage(view output.MessageView, out, stderr io.Writer) error {
	if s.Out.Format == "json" {
		return output.JSONLine(out, view.ForJSON())
	}
	if view.Gap != nil {
		printGap(stderr, view.Gap)
	}
	if output.Terminal(out) != nil { // a pipe or file gets the exact bytes
		view.Body = human.EscapeLines(view.Body)
	}
	if view.Address != "" {
		view.Body = human.Escape(view.Address) + "\t" + view.Body
	}
	_, err := fmt.Fprintln(out, view.Body)
	return err
}

// printGap reports the messages lost before a delivery. A node that was partitioned when the subscription was created may have
// accepted messages without storing them. That loss gets separate lines, because its size is only an upper bound, or is not known
// yet.
func printGap(w io.Writer, g *client.Gap) {
	partitioned := g.Causes[client.CausePartitioned]
	if known := g.Messages - min(g.Messages, partitioned); known > 0 {
		limits := client.Gap{Causes: maps.Clone(g.Causes)}
		delete(limits.Causes, client.CausePartitioned)
		fmt.Fprintf(w, "-- %s dropped before this one: %s\n", human.Plural(known, "message"), limits.Reasons())
		printGapRanges(w, g.Ranges)
	}
	if partitioned > 0 {
		fmt.Fprintf(w, "-- at most %s bypassed the subscription at nodes that were partitioned when it was created\n",
			human.Plural(partitioned, "message"))
	}
	if g.PartitionedUnknown > 0 {
		fmt.Fprintf(w, "-- an unknown number of messages may have bypassed the subscription at %s (crashed or still partitioned)\n",
			human.Plural(g.PartitionedUnknown, "node"))
	}
	switch g.UnknownCause {
	case "":
	case client.CauseDisconnected:
		fmt.Fprintln(w, "-- messages that were published while reconnecting are missing; --durable NAME would keep them")
	case client.CauseRemoved:
		fmt.Fprintln(w, "-- the subscription was removed or expired while reconnecting, so its backlog is missing")
	default:
		fmt.Fprintf(w, "-- %s\n", output.UnknownGapText(human.Escape(string(g.UnknownCause))))
	}
}

// printGapRanges prints the ranges, merging adjacent ranges with the same cause, so that a steady overflow takes one line.
func printGapRanges(w io.Writer, ranges []client.GapRange) {
	var runs []client.GapRange
	for _, r := range ranges {
		last := len(runs) - 1
		continuesRun := last >= 0 && runs[last].Cause == r.Cause && runs[last].Through+1 == r.From
		switch {
		case r.Cause == client.CauseUpstream, r.Cause == client.CauseFarUpstream, r.Cause == client.CauseReplaced:
			// Skip the range. These messages were lost in a cluster that forwards to this cluster, or in an earlier subscription
			// that this subscription has replaced, so they have no sequence numbers here.
		case continuesRun:
			runs[last].Through = r.Through
			runs[last].Messages += r.Messages
		default:
			runs = append(runs, r)
		}
	}
	for _, r := range runs {
		fmt.Fprintf(w, "--   sequence %d to %d: %s (%s)\n", r.From, r.Through, human.Plural(r.Messages, "message"), human.Escape(string(r.Cause)))
	}
}
