package subscription

import (
	"context"
	"fmt"
	"io"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/command"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/output"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/config"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/human"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/admin"
)

func newQueue(env *command.Env) *cobra.Command {
	verbs := sharedVerbs(env, &selection{owner: admin.QueueOwner})
	for _, cmd := range verbs {
		for _, text := range []*string{&cmd.Use, &cmd.Short, &cmd.Long, &cmd.Example} {
			*text = queueWords.Replace(*text)
		}
	}
	return command.Group(&cobra.Command{
		Use:     "queue",
		Aliases: []string{"queues"},
		Short:   "Manage queues",
		Long:    `Manage queues. A queue is a subscription whose name is its address, so "posthouse subscription" also works on queues.`,
		Example: "  posthouse queue ls",
	}, append(verbs, newQueueCreate(env), newQueueList(env), newQueueRemove(env))...)
}

// queueWords rewrites the help of a subscription command for the equivalent queue command.
var queueWords = strings.NewReplacer(
	"subscription or queue", "queue",
	// Replace this phrase with itself, so that the next rule does not change it. The phrase means the real subscriptions that a
	// queue's address can also have.
	"other subscription", "other subscription",
	"subscription", "queue",
	"subscriber", "consumer",
	"NAME", "ADDRESS",
	"billing", "jobs",
)

func queueRef(address string) admin.SubscriptionRef {
	return subscriptionRef(address, admin.QueueOwner)
}

func newQueueCreate(env *command.Env) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "create ADDRESS",
		Short: "Create a queue",
		Long: `Create a queue. The queue stores every message that is published to ADDRESS after the command returns, and delivers each
message to one of its consumers. If the queue already exists, the command does not change it, and fails if a limit that you
pass differs from the queue's limit.

If the address is a topic that has subscribers, or if the policy forbids auto-creating queues, first set "type: queue" for
the address in the policy.`,
		Example: "  posthouse queue create jobs\n  posthouse queue create mail --max-messages 50000 --max-deliveries 5",
		Args:    cobra.ExactArgs(1),
	}
	var limits model.Limits
	readLimits := command.LimitFlags(cmd.Flags(), &limits)
	cmd.RunE = command.RunAndPrint(env, func(ctx context.Context, args []string) (admin.Subscription, error) {
		if err := readLimits(); err != nil {
			return admin.Subscription{}, err
		}
		return env.Admin.CreateQueue(ctx, admin.CreateQueueRequest{Address: args[0], Limits: limits})
	}, printSubscription)
	return cmd
}

func newQueueList(env *command.Env) *cobra.Command {
	return &cobra.Command{
		Use:     "ls",
		Aliases: []string{"list"},
		Short:   "List queues with their messages and consumers",
		Long: `List queues with their backlogs and consumers. A queue that the policy declares is listed only after its first use.

On a terminal, long names are shortened to fit, unless two different ones would then look the same. To see them whole, pipe
the output or pass --output json.

USED shows how full the backlog is, as a percentage of max-messages, max-bytes or max-age, whichever percentage is highest.
STATUS shows the main reason why the queue is blocked. If it is not blocked, STATUS shows the number of consumers,
or "no-consumer" if there are none.`,
		Example: "  posthouse queue ls\n  posthouse queue ls --output json | jq '.[] | select(.messages > 1000)'",
		Args:    cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			all, err := env.Admin.Subscriptions(cmd.Context(), admin.ListSubscriptionsRequest{})
			if err != nil {
				return err
			}
			queues := slices.DeleteFunc(all, func(s admin.Subscription) bool { return !s.Queue && !s.Bound })
			defer warnOfMissingShards(cmd.ErrOrStderr(), queues)
			defer warnOfDurablePatterns(cmd.ErrOrStderr(), queues)
			return printList(env, queues, printQueues)
		},
	}
}

// warnOfDurablePatterns warns about each queue that the policy does not declare, and whose address matches the pattern of a
// durable subscription. Such an address was probably meant to be a topic.
func warnOfDurablePatterns(w io.Writer, queues []admin.Subscription) {
	for _, s := range queues {
		if s.DurablePattern != "" {
			fmt.Fprintln(w, "warning:", human.Escape(s.Warning))
		}
	}
}

func printQueues(w io.Writer, all []admin.Subscription, width int) {
	t := newListTable("QUEUE", "BACKLOG", "SIZE", "USED", "IN FLIGHT", "CONSUMERS", "DROPPED", "STATUS")
	for _, s := range all {
		t.row(s.Name, ifKnown(&s, human.Count(s.Messages)), ifKnown(&s, config.FormatSize(int64(s.Bytes))), ifKnown(&s, output.UsedText(&s)),
			ifKnown(&s, human.Count(s.InFlight)), ifKnown(&s, s.Consumers), ifKnown(&s, lossText(&s)), output.StatusText(&s))
	}
	t.print(w, width)
}

func newQueueRemove(env *command.Env) *cobra.Command {
	cmd := &cobra.Command{
		Use:     "rm ADDRESS",
		Aliases: []string{"remove", "delete"},
		Short:   "Remove a queue and its messages",
		Long: `Remove a queue and its messages permanently, and detach its consumers. If the policy declares the queue, or if a client asks
for a queue at that address, the queue is created again on its next use.

Otherwise, messages to the address are rejected for the time that limits.undelete sets (10 minutes by default). After that
time, the address is like any other, and rejects only the durable messages that can reach no one. It becomes a topic immediately
if you set "type: topic" in the policy, or if the pattern of an existing durable subscription matches the address.`,
		Example: "  posthouse queue rm jobs --dry-run\n  posthouse queue rm jobs --yes",
		Args:    cobra.ExactArgs(1),
	}
	confirm := command.NewConfirmation(cmd)
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		describe := func(s *admin.Subscription) string {
			return fmt.Sprintf("queue %s (%s) with %s", s.Name, human.Plural(s.Consumers, "consumer"), backlogText(s))
		}
		request := admin.DeleteSubscriptionRequest{SubscriptionRef: queueRef(args[0]), Now: true, DryRun: true}
		if ok, err := confirm.Proceed(func() (command.Preview, error) {
			s, err := env.Admin.DeleteSubscription(cmd.Context(), request)
			request.ID = s.ID // Pin the ID, so that a queue that is recreated at this address during the prompt is not removed.
			return command.Preview{
				Losses:  []string{"removes " + describe(&s)},
				Print:   func() error { return env.Out.Printf(s, "would remove %s\n", describe(&s)) },
				Drops:   s.Messages,
				Recount: recountDeletion(cmd.Context(), env, request),
			}, err
		}); !ok {
			return err
		}
		request.DryRun = false
		s, err := env.Admin.DeleteSubscription(cmd.Context(), request)
		if err != nil {
			return err
		}
		if s.DurablePattern != "" {
			return env.Out.Printf(s, "removed %s\nits address is a topic again\n", describe(&s))
		}
		if policy, err := env.Admin.Policy(cmd.Context()); err == nil { // on error, still report the removal
			if policy.Prepare(); policy.For(model.QueueAddress(s.Name)).IsQueue() {
				return env.Out.Printf(s, "removed %s\nthe policy creates it again, empty\n", describe(&s))
			}
		}
		return env.Out.Printf(s, "removed %s\n"+
			"unless a client creates the queue again, its address rejects publishes for 10 minutes by default\n"+
			"(the setting limits.undelete), and after that rejects durable messages unless it has a subscriber\n", describe(&s))
	}
	return cmd
}
