package messaging

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"slices"
	"time"

	goamqp "github.com/Azure/go-amqp"
	"github.com/spf13/cobra"

	"github.com/posthouse/posthouse/cmd/posthouse/amqpclient"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/backlog"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/command"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/exit"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/message"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/output"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/target"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/terminal"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/human"
	"github.com/posthouse/posthouse/router/model"
)

type sub struct {
	client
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
}

func newSub(env *command.Env) *cobra.Command {
	s := &sub{client: client{Env: env}}
	cmd := &cobra.Command{
		Use:   "sub ADDRESS",
		Short: "Subscribe and print messages",
		Long: `Subscribe to ADDRESS, and print and acknowledge each message.

ADDRESS may be a pattern, in which * matches one word and a final # any number. Each message is then preceded by its
address and a tab.

With --durable NAME the subscription outlives the command. Messages are stored within its limits, and delivered when NAME
subscribes again at any node. Messages lost to a limit or a partition are reported before the next message.
Exiting (Ctrl-C, --count, --idle) keeps the subscription, unless you pass --unsubscribe.
With --shared several commands attach to NAME at once, and each message goes to one of them. --unsubscribe then fails
while another consumer is attached.

With --since the command first prints the messages that a policy has retained (retain-age, retain-bytes), and then the new
ones. It leaves nothing behind, unless --durable is given too; --since then applies only if NAME is new.`,
		Example: `  posthouse sub orders
  posthouse sub orders --durable billing --max-messages 100000 --max-age 3d
  posthouse sub orders --durable billing --count 10 --output json
  posthouse sub orders --durable workers --shared
  posthouse sub orders --selector "priority = 'high'"
  posthouse sub 'orders.#'
  posthouse sub orders --since 1h --idle 1s             # print the last hour, and exit
  posthouse sub orders --count 1 --trace frames
  posthouse sub orders --durable billing --print jms   # print a Qpid JMS program`,
		Args: cobra.ExactArgs(1),
	}
	f := cmd.Flags()
	f.StringVar(&s.durable, "durable", "", "name of the durable subscription to create or resume")
	f.BoolVar(&s.shared, "shared", false, "share the durable subscription with other consumers")
	f.StringVar(&s.containerID, "container-id", "", "container-id of the connection (default: random)")
	readLimits := backlog.LimitFlags(f, &s.limits)
	f.IntVarP(&s.count, "count", "n", 0, "exit after this many messages")
	f.Var((*command.Duration)(&s.idle), "idle", "exit after this long without a message")
	f.Int32Var(&s.credit, "credit", 100, "link credit: how many messages to prefetch")
	f.BoolVar(&s.unsubscribe, "unsubscribe", false, "delete the subscription on exit")
	f.StringVar(&s.selector, "selector", "", backlog.SelectorUsage)
	f.StringVar(&s.since, "since", "", "start with retained messages: earliest, a duration ago (1h), a time, or a sequence number")
	s.frames.addFlags(f)
	f.StringVar(&s.snippet, "print", "", "print an equivalent program instead of subscribing: go, jms, python or rhea")
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		if err := readLimits(); err != nil {
			return err
		}
		if cmd.Flags().Changed("since") {
			var err error
			if s.since, err = backlog.ParsePosition("since", s.since); err != nil {
				return err
			}
		}
		if s.since != "" && s.snippet != "" {
			return exit.Usagef("--print does not support --since; add the link property %s to the program", amqpclient.PropStart)
		}
		if s.durable == "" && s.since == "" && s.limits != (model.Limits{}) {
			return exit.Usagef("limits require --durable NAME")
		}
		if s.shared && (s.durable == "" || s.snippet != "") {
			return exit.Usagef("--shared requires --durable NAME, and does not work with --print")
		}
		if s.unsubscribe && s.durable == "" {
			return exit.Usagef("--unsubscribe requires --durable NAME")
		}
		if err := cmp.Or(command.AtLeast("count", s.count, 0), command.AtLeast("credit", s.credit, 1)); err != nil {
			return err
		}
		if err := s.frames.start(cmd.ErrOrStderr(), s.Out.Format); err != nil {
			return err
		}
		if s.snippet != "" {
			t, err := s.Server.Resolve(target.AMQP)
			if err != nil {
				return err
			}
			return printSnippet(cmd.OutOrStdout(), s.snippet, t, args[0], s.durable, s.selector, s.limits)
		}
		if err := s.SelectTarget(cmd, target.AMQP); err != nil {
			return err
		}
		return s.run(cmd, args[0])
	}
	return cmd
}

func (s *sub) run(cmd *cobra.Command, address string) error {
	ctx, cancel := context.WithTimeout(cmd.Context(), s.Timeout)
	defer cancel()
	s.frames.keepDetachError = s.unsubscribe
	s.rawMessages = true
	conn, err := s.dial(ctx, s.containerID)
	if err != nil {
		return err
	}
	defer conn.Close()
	subscription := amqpclient.Subscription{Address: address, Durable: s.durable, Limits: linkLimits(s.limits), Credit: s.credit}
	subscription.Shared = s.shared
	subscription.Remove = s.unsubscribe
	subscription.Start = s.since
	if s.count > 0 {
		subscription.Credit = -1 // receive grants it
	}
	if cmd.Flags().Changed("selector") {
		subscription.Selector = &s.selector
	}
	subscriber, err := amqpclient.Subscribe(ctx, conn, subscription)
	if errors.Is(err, context.DeadlineExceeded) {
		return fmt.Errorf("attach to %s: no response within %v; `posthouse cluster status` shows whether there is a quorum", address, s.Timeout)
	} else if err != nil {
		return err
	}
	if s.limits != (model.Limits{}) {
		backlog.WarnIgnoredLimits(cmd.ErrOrStderr(), s.limits, grantedLimits(subscriber.Properties()), "an operator or the policy overrides it")
	}
	if reason, ignored := subscriber.Properties()[amqpclient.PropStartIgnored]; ignored {
		fmt.Fprintf(cmd.ErrOrStderr(), "warning: --since has no effect: %v\n", reason)
	}
	if reason, adjusted := subscriber.Properties()[amqpclient.PropStartAdjusted]; adjusted {
		fmt.Fprintf(cmd.ErrOrStderr(), "note: %v\n", reason)
	}
	received, err := s.receive(cmd.Context(), subscriber, cmd.OutOrStdout(), cmd.ErrOrStderr())
	leaveCtx, cancelLeave := context.WithTimeout(context.WithoutCancel(cmd.Context()), s.Timeout)
	defer cancelLeave()
	leave := subscriber.Leave
	if s.unsubscribe || (s.since != "" && s.durable == "") {
		leave = subscriber.Unsubscribe
	}
	if leaveErr := leave(leaveCtx); err == nil && leaveErr != nil {
		err = fmt.Errorf("detach: %w", leaveErr)
	}
	if refusal := s.frames.detachError.Load(); err == nil && s.unsubscribe && refusal != nil {
		err = fmt.Errorf("unsubscribe: %w", refusal)
	}
	if s.Out.Format == "text" {
		fmt.Fprintln(cmd.ErrOrStderr(), human.Plural(received, "message"))
	}
	return err
}

func (s *sub) receive(ctx context.Context, subscriber *amqpclient.Subscriber, out, stderr io.Writer) (int, error) {
	received, granted := 0, 0
	for ; s.count == 0 || received < s.count; received++ {
		// With --count, never prefetch a message that will not be printed: leaving with it counts as a failed delivery.
		if more := min(s.count, received+int(s.credit)) - granted; more > 0 {
			if err := subscriber.IssueCredit(uint32(more)); err != nil {
				return received, fmt.Errorf("grant credit: %w", err)
			}
			granted += more
		}
		receiveCtx, cancel := ctx, context.CancelFunc(func() {})
		if s.idle > 0 {
			receiveCtx, cancel = context.WithTimeout(ctx, s.idle)
		}
		m, err := subscriber.Receive(receiveCtx, nil)
		cancel()
		if err != nil {
			if ctx.Err() != nil || errors.Is(err, context.DeadlineExceeded) {
				return received, nil // interrupted, or --idle has passed
			}
			if errors.Is(err, io.EOF) {
				err = errors.New("the node closed the connection")
			}
			return received, fmt.Errorf("receive: %w", err)
		}
		decoded, err := message.Decode(slices.Concat(m.Data...))
		if err != nil {
			fmt.Fprintf(stderr, "warning: only part of the next message can be shown: %.200s\n", human.Escape(err.Error()))
		}
		if err := s.printMessage(decoded, out, stderr); err != nil {
			return received, err
		}
		acceptCtx, cancel := context.WithTimeout(context.WithoutCancel(ctx), s.Timeout)
		err = subscriber.AcceptMessage(acceptCtx, m)
		cancel()
		if err != nil {
			return received, fmt.Errorf("acknowledge: %w", err)
		}
	}
	return received, nil
}

func (s *sub) printMessage(m *goamqp.Message, out, stderr io.Writer) error {
	view := message.NewView(m)
	if s.Out.Format == "json" {
		return output.JSONLine(out, view.ForJSON())
	}
	if view.Gap != nil {
		printGap(stderr, view.Gap)
	}
	if terminal.File(out) != nil { // a pipe or file gets the exact bytes
		view.Body = human.EscapeLines(view.Body)
	}
	if view.Address != "" {
		view.Body = human.Escape(view.Address) + "\t" + view.Body
	}
	_, err := fmt.Fprintln(out, view.Body)
	return err
}

// printGap reports the messages lost before a delivery. The loss at partitioned nodes is an upper bound, and may still
// be unknown.
func printGap(w io.Writer, g *amqpclient.GapAnnotation) {
	partitioned := g.Causes[amqpclient.CausePartitioned]
	if known := g.Messages - min(g.Messages, partitioned); known > 0 {
		limits := amqpclient.GapAnnotation{Causes: maps.Clone(g.Causes)}
		delete(limits.Causes, amqpclient.CausePartitioned)
		fmt.Fprintf(w, "-- %s dropped before this one: %s\n", human.Plural(known, "message"), limits.Reasons())
	}
	if partitioned > 0 {
		fmt.Fprintf(w, "-- at most %s bypassed the subscription at nodes that were partitioned when it was created\n",
			human.Plural(partitioned, "message"))
	}
	if g.PartitionedUnknown > 0 {
		fmt.Fprintf(w, "-- an unknown number of messages bypassed the subscription at %s (crashed or still partitioned)\n",
			human.Plural(g.PartitionedUnknown, "node"))
	}
	if g.UnknownCause != "" {
		fmt.Fprintf(w, "-- %s\n", backlog.UnknownGapText(human.Escape(g.UnknownCause)))
	}
}
