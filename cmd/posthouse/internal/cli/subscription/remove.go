package subscription

import (
	"context"
	"fmt"
	"io"
	"time"

	"github.com/spf13/cobra"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/command"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/config"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/human"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/loss"
	"github.com/posthouse/posthouse/waypoint/admin"
)

func newSubscriptionRemove(env *command.Env, sel *selection) *cobra.Command {
	var now bool
	cmd := &cobra.Command{
		Use:     "rm NAME",
		Aliases: []string{"remove", "delete"},
		Short:   "Remove a durable subscription and its backlog",
		Long: `Remove a durable subscription. You can reuse its name immediately. For the time that limits.undelete sets (10 minutes by
default), "undelete" can restore the subscription. During that time, the backlog remains, and keeps growing within its
retention limits.

--now deletes the subscription permanently, even if it has already been removed. A queue cannot be restored, so you must
pass --now to remove a queue that has a backlog. The command asks for confirmation before it removes anything that cannot be
restored.

If several users have a subscription with this name, select one with --owner or --id. With --now, removed subscriptions
count too: if a removed and a live subscription have the same name and owner, select one with --id. Among several
removed subscriptions of one user, the command deletes the one that was removed last.`,
		Example: `  posthouse subscription rm billing --dry-run
  posthouse subscription rm billing
  posthouse subscription rm billing --now --yes`,
		Args: cobra.ExactArgs(1),
	}
	cmd.Flags().BoolVar(&now, "now", false, "delete permanently")
	confirm := command.NewConfirmation(cmd)
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		request := admin.DeleteSubscriptionRequest{SubscriptionRef: sel.ref(args[0]), Now: now, DryRun: true}
		if ok, err := confirm.Proceed(func() (command.Preview, error) {
			s, err := env.Admin.DeleteSubscription(cmd.Context(), request)
			what := fmt.Sprintf("%s, with a backlog of %s%s", titleWithOwner(&s), backlogText(&s), attachedText(&s))
			if s.Deleted != nil {
				what += "; it has already been removed, and could still be restored"
			}
			p := command.Preview{Print: func() error { return env.Out.Printf(s, "would remove %s\n", what) }}
			if now || s.RestorableUntil == nil {
				p.Losses = []string{"permanently removes " + what}
				request.ID = s.ID // Pin the ID, so that a subscription that is recreated with this name during the prompt is not removed.
				p.Drops = s.Messages
				p.Recount = recountDeletion(cmd.Context(), env, request)
			}
			return p, err
		}); !ok {
			return err
		}
		request.DryRun = false
		s, err := env.Admin.DeleteSubscription(cmd.Context(), request)
		if err != nil {
			return err
		}
		undo := ""
		if s.RestorableUntil != nil && !now {
			undelete := followUpCommand("undelete", admin.SubscriptionRef{Name: s.Name, Owner: s.Owner, ID: s.ID})
			undo = fmt.Sprintf("; `%s` can restore it until %s", undelete, s.RestorableUntil.Local().Format(time.TimeOnly))
		}
		size := human.Plural(s.Messages, "message") + loss.AndRecoverable(s.Recoverable.Messages)
		if s.Error != "" {
			size = backlogText(&s)
		}
		return env.Out.Printf(s, "removed %s; its backlog was %s%s\n", titleWithOwner(&s), size, undo)
	}
	return cmd
}

// titleWithOwner is like title, but also names the owner of a subscription that is not a queue.
func titleWithOwner(s *admin.Subscription) string {
	if s.Queue {
		return title(s)
	}
	return title(s) + " (owner " + human.Escape(s.Owner) + ")"
}

// recountDeletion returns a function for command.Preview.Recount that repeats the dry run of a deletion.
func recountDeletion(ctx context.Context, env *command.Env, dryRun admin.DeleteSubscriptionRequest) func() (uint64, error) {
	return func() (uint64, error) {
		s, err := env.Admin.DeleteSubscription(ctx, dryRun)
		return s.Messages, err
	}
}

// backlogText describes the size of a backlog. If the shard does not respond, the size is shown as unknown, not as empty.
func backlogText(s *admin.Subscription) string {
	if s.Error != "" {
		return "an unknown number of messages (" + s.Error + ")"
	}
	backlog := fmt.Sprintf("%s (%s)", human.Plural(s.Messages, "message"), config.FormatSize(int64(s.Bytes)))
	return backlog + loss.AndRecoverable(s.Recoverable.Messages)
}

func attachedText(s *admin.Subscription) string {
	if s.AttachedNode == "" {
		return "; no subscriber is attached"
	}
	return "; its subscriber is attached at node " + s.AttachedNode
}

func newSubscriptionUndelete(env *command.Env, sel *selection) *cobra.Command {
	as := ""
	cmd := &cobra.Command{
		Use:   "undelete NAME",
		Short: "Restore a removed subscription with its backlog",
		Long: `Restore a subscription that an operator removed, or from which a client unsubscribed. The restored backlog is complete,
except for messages that its limits have dropped. If another subscription now has the same name, choose a new name with
--as. "ls --deleted" lists the subscriptions that can be restored.

If several users have a removed subscription with this name, select one with --owner or --id. If one user has several, the
command restores the one that was removed last, unless you pass --id.`,
		Example: `  posthouse subscription ls --deleted
  posthouse subscription undelete billing
  posthouse subscription undelete billing --as billing-before`,
		Args: cobra.ExactArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			ref := sel.ref(args[0])
			s, err := env.Admin.Undelete(cmd.Context(), admin.UndeleteRequest{SubscriptionRef: ref, As: as})
			if err != nil {
				return err
			}
			return env.Out.Printf(s, "restored %s with %s; its owner is %s\n", title(&s), human.Plural(s.Messages, "message"), s.Owner)
		},
	}
	cmd.Flags().StringVar(&as, "as", "", "restore the subscription under this name")
	return cmd
}

// printDeleted lists the subscriptions that can be restored.
func printDeleted(w io.Writer, all []admin.Subscription, width int) {
	t := newListTable("NAME", "ID", "OWNER", "BACKLOG", "RESTORABLE UNTIL", "REASON")
	for _, s := range all {
		t.row(s.Name, s.ID, s.Owner, ifKnown(&s, human.Count(s.Messages)), timeText(s.RestorableUntil), s.Reason)
	}
	t.print(w, width)
}
