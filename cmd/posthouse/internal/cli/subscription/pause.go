package subscription

import (
	"context"
	"fmt"
	"io"

	"github.com/spf13/cobra"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/command"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/exit"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/human"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/loss"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/admin"
)

func newPause(env *command.Env, sel *selection) *cobra.Command {
	until := ""
	cmd := &cobra.Command{
		Use:   "pause NAME",
		Short: "Pause delivery",
		Long: `Pause delivery to a subscriber. The subscriber's link stays attached, and receives the flow property posthouse:paused. The
subscriber can still acknowledge the messages that it has received. The backlog keeps growing, and its retention limits
still apply.`,
		Example: `  posthouse subscription pause billing
  posthouse subscription pause billing --until 30m
  posthouse subscription pause billing --until '2026-03-01 06:00'`,
		Args: cobra.ExactArgs(1),
		RunE: command.RunAndPrint(env, func(ctx context.Context, args []string) (admin.Subscription, error) {
			request, err := pauseRequest(until)
			if err != nil {
				return admin.Subscription{}, err
			}
			request.SubscriptionRef = sel.ref(args[0])
			return env.Admin.Pause(ctx, *request)
		}, printPauseState("not paused")),
	}
	cmd.Flags().StringVar(&until, "until", "",
		"resume automatically at this time (2026-03-01 06:00, or ISO 8601) or after this duration (30m, 2d)")
	return cmd
}

func newResume(env *command.Env, sel *selection) *cobra.Command {
	return &cobra.Command{
		Use:     "resume NAME",
		Short:   "Resume a paused or suspended subscription",
		Example: "  posthouse subscription resume billing",
		Args:    cobra.ExactArgs(1),
		RunE: command.RunAndPrint(env, func(ctx context.Context, args []string) (admin.Subscription, error) {
			return env.Admin.Resume(ctx, sel.ref(args[0]))
		}, func(w io.Writer, s admin.Subscription) {
			printPauseState("resumed")(w, s)
			if warning := loss.OfResuming(&s); warning != "" {
				fmt.Fprintln(w, "warning:", warning)
			}
		}),
	}
}

// pauseRequest parses --until.
func pauseRequest(until string) (*admin.PauseRequest, error) {
	if until == "" {
		return &admin.PauseRequest{}, nil
	}
	if d, err := model.ParseDuration(until); err == nil && d > 0 {
		return &admin.PauseRequest{For: until}, nil
	}
	if at, ok := human.ParseTime(until); ok {
		return &admin.PauseRequest{Until: &at}, nil
	}
	return nil, exit.Usagef("--until: %q is neither a time (2026-03-01 06:00) nor a duration (30m)", until)
}

// printPauseState returns a function that describes a subscription's pause, or prints the given text if there is no pause.
func printPauseState(otherwise string) func(io.Writer, admin.Subscription) {
	return func(w io.Writer, s admin.Subscription) {
		text := otherwise
		for _, reason := range s.BlockedReasons {
			if reason.Reason == "paused" {
				text = reason.String()
			}
		}
		fmt.Fprintf(w, "%s: %s\n", human.Escape(s.Name), human.Escape(text))
	}
}
