package cli

import (
	"cmp"
	"context"
	"fmt"
	"os"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/spf13/cobra"
	"golang.org/x/term"

	"github.com/posthouse/posthouse/waypoint/admin"
	"github.com/posthouse/posthouse/waypoint/model"
)

func newTop(c *common) *cobra.Command {
	once, interval := false, 2*time.Second
	cmd := &cobra.Command{
		Use:   "top",
		Short: "Watch nodes, shards, links and the subscriptions nearest to their limits",
		Long: `Watch nodes, shards, the subscriptions nearest to their limits, and links: those first that are stalled, then the busiest. q or Ctrl-C ends it.
--once prints it once, for scripts; it exits with 1 if a part could not be had.`,
		Example: "  posthouse top\n  posthouse top --once\n  posthouse top --once --output json | jq '.subscriptions[0].name'",
		Args:    cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			if interval <= 0 {
				return usage("--interval: %v is not above 0", interval)
			}
			t := &top{common: c, interval: interval, changed: make(chan struct{}, 1), trouble: map[string]string{}}
			if once {
				return t.once(cmd)
			}
			out, isFile := cmd.OutOrStdout().(*os.File)
			if c.output != "text" || !isFile || !term.IsTerminal(int(out.Fd())) {
				return usage("it is drawn on a terminal again and again; --once prints it once")
			}
			in, _ := cmd.InOrStdin().(*os.File)
			return t.watch(cmd.Context(), in, out)
		},
	}
	cmd.Flags().BoolVar(&once, "once", false, "print it once, and end")
	cmd.Flags().DurationVar(&interval, "interval", interval, "time between two looks")
	return cmd
}

// top is what was seen last of each part. Each is looked at on its own: what has no leader must not hide why.
type top struct {
	*common
	interval time.Duration
	changed  chan struct{}

	mu            sync.Mutex
	cluster       *admin.Cluster
	subscriptions []admin.Subscription // those nearest to their limits first
	links         []ratedLink
	linksAt       time.Time
	trouble       map[string]string // by part: why it is missing, or old
}

func (t *top) parts() map[string]func(context.Context) error {
	return map[string]func(context.Context) error{"the cluster": t.lookAtCluster, "subscriptions": t.lookAtSubscriptions, "links": t.lookAtLinks}
}

func (t *top) look(ctx context.Context, part string, look func(context.Context) error) {
	err := look(ctx)
	t.mu.Lock()
	defer t.mu.Unlock()
	delete(t.trouble, part)
	if err != nil {
		t.trouble[part] = err.Error()
	}
	select {
	case t.changed <- struct{}{}:
	default:
	}
}

func (t *top) lookAtCluster(ctx context.Context) error {
	seen, err := t.admin.Cluster(ctx)
	if err != nil {
		return err
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	t.cluster = &seen
	return nil
}

func (t *top) lookAtSubscriptions(ctx context.Context) error {
	all, err := t.admin.Subscriptions(ctx, admin.ListSubscriptionsRequest{})
	if err != nil {
		return err
	}
	slices.SortStableFunc(all, func(a, b admin.Subscription) int { return nearer(&a, &b) })
	t.mu.Lock()
	defer t.mu.Unlock()
	t.subscriptions = all
	return nil
}

// nearer compares two subscriptions by how soon they are at a limit, as things go, and where none is in sight by how much of it they use.
func nearer(a, b *admin.Subscription) int {
	switch x, y := a.Forecast != nil && a.Forecast.Limit != "", b.Forecast != nil && b.Forecast.Limit != ""; {
	case x && y:
		return cmp.Or(cmp.Compare(limitIn(a), limitIn(b)), cmp.Compare(used(b), used(a)))
	case x:
		return -1
	case y:
		return 1
	}
	return cmp.Compare(used(b), used(a))
}

// used is the share of its nearest limit that a backlog uses.
func used(s *admin.Subscription) float64 {
	share := 0.0
	if s.Limits.MaxMessages > 0 {
		share = float64(s.Messages) / float64(s.Limits.MaxMessages)
	}
	if s.Limits.MaxBytes > 0 {
		share = max(share, float64(s.Bytes)/float64(s.Limits.MaxBytes))
	}
	oldest, _ := time.ParseDuration(s.OldestAge)
	if most, err := model.ParseDuration(s.Limits.MaxAge); err == nil && most > 0 {
		share = max(share, float64(oldest)/float64(most))
	}
	return share
}

func (t *top) lookAtLinks(ctx context.Context) error {
	found, at, missing, err := getLinks(ctx, &listing{common: t.common})
	if err != nil {
		return err
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	before := make(map[place]uint64, len(t.links))
	for i := range t.links {
		before[placeOf(&t.links[i].Link)] = t.links[i].Deliveries
	}
	seconds := at.Sub(t.linksAt).Seconds()
	t.links, t.linksAt = make([]ratedLink, len(found)), at
	for i := range found {
		t.links[i].Link = found[i]
		if n, ok := before[placeOf(&found[i])]; ok {
			r := rate(n, found[i].Deliveries, seconds)
			t.links[i].Rate = &r
		}
	}
	slices.SortStableFunc(t.links, func(a, b ratedLink) int { return busier(&a, &b) })
	return missingNodes(missing)
}

// busier compares two links: stalled ones come first, those that have been so for the longest time before others.
func busier(a, b *ratedLink) int {
	switch {
	case a.Stalled != nil && b.Stalled != nil:
		return a.Stalled.Since.Compare(b.Stalled.Since)
	case a.Stalled != nil:
		return -1
	case b.Stalled != nil:
		return 1
	}
	return cmp.Or(cmp.Compare(speed(b), speed(a)), cmp.Compare(b.Deliveries, a.Deliveries))
}

func speed(l *ratedLink) float64 {
	if l.Rate == nil {
		return 0
	}
	return *l.Rate
}

func (t *top) once(cmd *cobra.Command) error {
	var wg sync.WaitGroup
	for part, look := range t.parts() {
		wg.Go(func() { t.look(cmd.Context(), part, look) })
	}
	wg.Wait()
	var err error
	if t.output == "json" {
		err = printJSON(cmd.OutOrStdout(), struct {
			Cluster       *admin.Cluster       `json:"cluster"`
			Subscriptions []admin.Subscription `json:"subscriptions"` // those nearest to their limits first
			Links         []ratedLink          `json:"links"`
			Trouble       map[string]string    `json:"trouble,omitempty"`
		}{t.cluster, t.subscriptions, t.links, t.trouble})
	} else {
		_, err = fmt.Fprintln(cmd.OutOrStdout(), strings.Join(t.lines(standardWidth, standardHeight, time.Now()), "\n"))
	}
	if err == nil && len(t.trouble) > 0 {
		err = Exit(ExitFailed, fmt.Errorf("%s", strings.Join(t.troubles(), "; ")))
	}
	return err
}

// watch draws what was seen whenever a part is new, until it is told to end.
func (t *top) watch(ctx context.Context, in, out *os.File) error {
	ctx, cancel := context.WithCancel(ctx)
	var wg sync.WaitGroup
	defer wg.Wait()
	defer cancel()
	s, err := openScreen(in, out)
	if err != nil {
		return err
	}
	defer s.close()
	for part, look := range t.parts() {
		wg.Go(func() { t.keepLooking(ctx, part, look) })
	}
	clock := time.NewTicker(time.Second)
	defer clock.Stop()
	for {
		width, height := s.size()
		if err := s.draw(t.lines(width, height, time.Now())); err != nil {
			return err
		}
		select {
		case <-ctx.Done():
			return nil
		case <-s.quit:
			return nil
		case <-t.changed:
		case <-clock.C:
		}
	}
}

// keepLooking takes one look after the other. Where they take long, it leaves the cluster more time in between.
func (t *top) keepLooking(ctx context.Context, part string, look func(context.Context) error) {
	for ctx.Err() == nil {
		began := time.Now()
		t.look(ctx, part, look)
		select {
		case <-ctx.Done():
		case <-time.After(max(t.interval, 4*time.Since(began))):
		}
	}
}
