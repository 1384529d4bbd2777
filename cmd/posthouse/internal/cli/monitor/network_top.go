package monitor

import (
	"context"
	"fmt"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/command"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/exit"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/output"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/human"
	"github.com/posthouse/posthouse/waypoint/admin"
)

func newNetworkTop(env *command.Env) *cobra.Command {
	t := networkTop{Env: env, interval: 2 * time.Second}
	cmd := &cobra.Command{
		Use:   "top",
		Short: "Watch the traffic per node, between nodes and per address",
		Long: `Show messages and bytes per second: from and to the clients of each node, between neighbors, and for the busiest addresses.

An edge counts as one client of its interior router, and its deliveries are not broken down by address. Bytes between
neighbors include transit traffic. Messages between neighbors include only multicasts and those for the neighbor's consumers.

On a terminal the view refreshes until you press q or Ctrl-C. Otherwise, and with --count, one report is printed per interval
(one line with --output json). With --count the command exits with 1 if the last sample missed a node.`,
		Example: `  posthouse network top
  posthouse network top --count 1
  posthouse network top --interval 10s --output json | jq '.nodes[] | [.node, .in.messages]'`,
		Args: cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			if t.interval <= 0 {
				return exit.Usagef("--interval: must be positive, got %v", t.interval)
			}
			if err := command.AtLeast("count", t.count, 0); err != nil {
				return err
			}
			env.Target.Roam(env.Admin)
			if env.Out.Format == "text" && t.count == 0 && output.Terminal(env.Out.Stdout) != nil {
				return output.WithScreen(cmd, t.watch)
			}
			return t.print(cmd)
		},
	}
	cmd.Flags().DurationVar(&t.interval, "interval", t.interval, "refresh interval")
	cmd.Flags().IntVar(&t.count, "count", 0, "exit after this many reports (default: run until interrupted)")
	return cmd
}

// networkTop samples the network's traffic counters periodically.
type networkTop struct {
	*command.Env
	interval time.Duration
	count    int
	previous *admin.NetworkTraffic // the previous sample, or nil
}

// sample returns the rates since the previous sample. The first call returns no rates.
func (t *networkTop) sample(ctx context.Context) (*networkRates, error) {
	now, err := t.Admin.Traffic(ctx)
	if err != nil {
		return nil, err
	}
	before := t.previous
	if t.previous = &now; before == nil {
		before = &admin.NetworkTraffic{}
	}
	return newRates(before, &now, time.Now()), nil
}

// print prints one report per interval.
func (t *networkTop) print(cmd *cobra.Command) error {
	ctx, out := cmd.Context(), cmd.OutOrStdout()
	r, err := t.sample(ctx)
	ticker := time.NewTicker(t.interval)
	defer ticker.Stop()
	for n := 0; err == nil && (t.count == 0 || n < t.count); n++ {
		select {
		case <-ctx.Done():
			return nil
		case <-ticker.C:
		}
		if r, err = t.sample(ctx); err != nil {
			if ctx.Err() != nil {
				return nil
			}
			break
		}
		if t.Out.Format == "json" {
			err = output.JSONLine(out, r)
		} else {
			_, err = fmt.Fprintf(out, "%s\n\n", strings.Join(r.lines(output.StandardWidth, output.StandardHeight), "\n"))
		}
	}
	if err != nil {
		return err
	}
	return missingNodes(r.Unreachable)
}

// watch redraws the screen until the user quits. An error is shown above the last good report.
func (t *networkTop) watch(ctx context.Context, s output.Screen) error {
	ticker := time.NewTicker(t.interval)
	defer ticker.Stop()
	var last []string
	for {
		width, height := s.Size()
		r, err := t.sample(ctx)
		if ctx.Err() != nil {
			return nil
		}
		if err == nil {
			last = r.lines(width, height)
			err = s.Draw(last)
		} else {
			err = s.Draw(append([]string{truncate(human.Escape(err.Error()), width)}, last[:min(len(last), height-1)]...))
		}
		if err != nil {
			return err
		}
		select {
		case <-ctx.Done():
			return nil
		case <-ticker.C:
		}
	}
}
