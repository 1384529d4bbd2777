package monitor

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/spf13/cobra"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/command"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/exit"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/output"
	"github.com/posthouse/posthouse/storage/tick"
	"github.com/posthouse/posthouse/waypoint/admin"
)

func newTop(env *command.Env) *cobra.Command {
	once, showsTraffic, interval := false, false, 2*time.Second
	cmd := &cobra.Command{
		Use:   "top",
		Short: "Watch nodes, shards, links and the subscriptions nearest to their limits",
		Long: `Watch nodes, shards, the subscriptions nearest to their limits, and the stalled and busiest links. Press q or Ctrl-C to quit.

USED shows how full a backlog is. REACHED shows when the backlog will reach a limit at the current rates, rounded down to
whole minutes, hours or days; "posthouse subscription ls --risk" is more precise. ADDRESS shows "(queue)" for a queue.
If several subscriptions have the same name, each name is followed by its owner.

With --traffic, the command instead shows messages and bytes per second: between each router and its clients, between
neighboring routers, and for the busiest addresses. An edge counts as one client of its interior router, and the edge's
deliveries are not broken down by address. Between neighbors, the byte rate includes transit traffic, but the message rate
counts only multicast messages and messages for the neighbor's own consumers.

With --once, the command measures the rates for one second (or for --interval, if you pass it), prints one report, and exits.
The exit code is 1 if part of the report is unavailable.`,
		Example: `  posthouse top
  posthouse top --traffic
  posthouse top --once --output json | jq '.subscriptions[0].name'
  posthouse top --traffic --once --interval 10s --output json | jq '.traffic.nodes[] | [.node, .in.messages]'`,
		Args: cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			if interval <= 0 {
				return exit.Usagef("--interval: must be positive, got %v", interval)
			}
			env.Target.EnableFailover(env.Admin)
			t := &top{Env: env, interval: interval, showsTraffic: showsTraffic, changed: make(chan struct{}, 1), errors: map[string]string{}}
			if once {
				if !cmd.Flags().Changed("interval") {
					t.interval = time.Second
				}
				return t.once(cmd)
			}
			if env.Out.Format != "text" || output.Terminal(env.Out.Stdout) == nil {
				return exit.Usagef("top needs a terminal and text output; pass --once to print one report")
			}
			return output.WithScreen(cmd, t.watch)
		},
	}
	cmd.Flags().BoolVar(&showsTraffic, "traffic", false, "show the traffic per router, between routers and per address")
	cmd.Flags().BoolVar(&once, "once", false, "print one report and exit")
	cmd.Flags().DurationVar(&interval, "interval", interval, "refresh interval")
	return cmd
}

// top holds the latest data for each part of the screen: the cluster, the subscriptions and the links, or with --traffic only the
// traffic. Each part has its own polling goroutine, because a request may hang while a Raft group has no leader. The cluster part
// then still updates, and shows the cause.
type top struct {
	*command.Env
	interval     time.Duration
	showsTraffic bool // show traffic instead of the cluster, subscriptions and links
	changed      chan struct{}

	mu            sync.Mutex
	cluster       *admin.Cluster
	subscriptions []admin.Subscription // nearest to a limit first
	links         []ratedLink
	linksAt       time.Time
	counters      admin.NetworkTraffic // the latest sample
	traffic       *networkRates        // the rates between the last two samples
	errors        map[string]string    // why a part is missing or stale, by part name
}

func (t *top) parts() map[string]func(context.Context) error {
	if t.showsTraffic {
		return map[string]func(context.Context) error{"traffic": t.pollTraffic}
	}
	return map[string]func(context.Context) error{"cluster": t.pollCluster, "subscriptions": t.pollSubscriptions, "links": t.pollLinks}
}

func (t *top) refresh(ctx context.Context, part string, poll func(context.Context) error) {
	err := poll(ctx)
	t.mu.Lock()
	defer t.mu.Unlock()
	delete(t.errors, part)
	if err != nil {
		t.errors[part] = err.Error()
	}
	tick.Wake(t.changed)
}

func (t *top) pollCluster(ctx context.Context) error {
	seen, err := t.Admin.ClusterDetails(ctx)
	if err != nil {
		return err
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	t.cluster = &seen
	return nil
}

func (t *top) pollSubscriptions(ctx context.Context) error {
	all, err := t.Admin.Subscriptions(ctx, admin.ListSubscriptionsRequest{})
	if err != nil {
		return err
	}
	slices.SortStableFunc(all, func(a, b admin.Subscription) int { return compareRisk(&a, &b) })
	t.mu.Lock()
	defer t.mu.Unlock()
	t.subscriptions = all
	return nil
}

// compareRisk orders subscriptions by the time until a limit is reached, soonest first, and then by how full the backlog is.
func compareRisk(a, b *admin.Subscription) int {
	switch x, y := output.IsAtRisk(a), output.IsAtRisk(b); {
	case x && y:
		return cmp.Or(cmp.Compare(output.TimeToLimit(a), output.TimeToLimit(b)), cmp.Compare(b.Used(), a.Used()))
	case x:
		return -1
	case y:
		return 1
	}
	return cmp.Compare(b.Used(), a.Used())
}

func (t *top) pollLinks(ctx context.Context) error {
	at := time.Now()
	found, err := (&listing{Env: t.Env}).links(ctx)
	if err != nil {
		return err
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	previous := make(map[linkKey]ratedLink, len(t.links))
	for _, l := range t.links {
		previous[l.key()] = l
	}
	for i, l := range found.rows {
		if before, ok := previous[l.key()]; ok {
			found.rows[i] = l.withRate(before, at.Sub(t.linksAt).Seconds())
		}
	}
	t.links = found.rows
	t.linksAt = at
	slices.SortStableFunc(t.links, func(a, b ratedLink) int { return compareLinks(&a, &b) })
	return missingNodes(found.missing)
}

// compareLinks orders stalled links first, longest stall first, and then the others by rate.
func compareLinks(a, b *ratedLink) int {
	switch {
	case a.Stalled != nil && b.Stalled != nil:
		return a.Stalled.Since.Compare(b.Stalled.Since)
	case a.Stalled != nil:
		return -1
	case b.Stalled != nil:
		return 1
	}
	return cmp.Or(cmp.Compare(linkRate(b), linkRate(a)), cmp.Compare(b.Deliveries, a.Deliveries))
}

func linkRate(l *ratedLink) float64 {
	if l.Rate == nil {
		return 0
	}
	return *l.Rate
}

func (t *top) once(cmd *cobra.Command) error {
	var wg sync.WaitGroup
	for part, poll := range t.parts() {
		wg.Go(func() { t.refresh(cmd.Context(), part, poll) })
	}
	wg.Wait()
	// A rate needs two samples, so poll the links or the traffic a second time.
	if len(t.links) > 0 && tick.Sleep(cmd.Context(), t.interval) {
		t.refresh(cmd.Context(), "links", t.pollLinks)
	}
	if t.traffic != nil && tick.Sleep(cmd.Context(), t.interval) {
		t.refresh(cmd.Context(), "traffic", t.pollTraffic)
	}
	report := struct {
		Cluster       *admin.Cluster       `json:"cluster,omitzero"`
		Subscriptions []admin.Subscription `json:"subscriptions,omitzero"` // nearest to a limit first
		Links         []ratedLink          `json:"links,omitzero"`
		Traffic       *networkRates        `json:"traffic,omitzero"`
		Errors        map[string]string    `json:"errors,omitempty"`
	}{t.cluster, t.subscriptions, t.links, t.traffic, t.errors}
	// The command's error lists the unavailable parts, so leave them out of the text report.
	problems := t.errorLines()
	t.errors = nil
	lines := t.lines(output.Width(t.Out.Stdout), output.StandardHeight, time.Now())
	err := output.Print(t.Out, any(report), func(w io.Writer, _ any) { fmt.Fprintln(w, strings.Join(lines, "\n")) })
	if err == nil && len(problems) > 0 {
		err = errors.New(strings.Join(problems, "; "))
	}
	return err
}

// watch redraws the screen whenever a part changes, until the user quits.
func (t *top) watch(ctx context.Context, s output.Screen) error {
	ctx, cancel := context.WithCancel(ctx)
	var wg sync.WaitGroup
	defer wg.Wait()
	defer cancel()
	for part, poll := range t.parts() {
		wg.Go(func() { t.pollLoop(ctx, part, poll) })
	}
	ticker := time.NewTicker(time.Second)
	defer ticker.Stop()
	for {
		width, height := s.Size()
		if err := s.Draw(t.lines(width, height, time.Now())); err != nil {
			return err
		}
		select {
		case <-ctx.Done():
			return nil
		case <-t.changed:
		case <-ticker.C:
		}
	}
}

// pollLoop refreshes a part until ctx is canceled. To limit the load on the cluster, the pause between polls is at least four
// times the last request's duration: after a request that took 1 s, the pause is 4 s instead of the default 2 s.
func (t *top) pollLoop(ctx context.Context, part string, poll func(context.Context) error) {
	for ctx.Err() == nil {
		began := time.Now()
		t.refresh(ctx, part, poll)
		tick.Sleep(ctx, max(t.interval, 4*time.Since(began)))
	}
}
