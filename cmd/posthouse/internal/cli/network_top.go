package cli

import (
	"context"
	"fmt"
	"os"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"golang.org/x/term"

	"github.com/posthouse/posthouse/waypoint/admin"
)

func newNetworkTop(c *common) *cobra.Command {
	t := networkTop{common: c, interval: 2 * time.Second}
	cmd := &cobra.Command{
		Use:   "top",
		Short: "Watch what goes through the nodes in a second, between them, and to which addresses",
		Long: `Watch how many messages and bytes clients send and get at each node in a second, how many go from neighbour to neighbour, and the busiest addresses.
An edge counts as a client of the node above it; what its clients get counts there, and not by address.
Bytes between neighbours are all that goes there, for whatever node; the messages are those for everybody, and for consumers at the neighbour itself.
On a terminal it is drawn again and again, until q or Ctrl-C. Elsewhere, and with --count, it is printed after each interval, with --output json as a line of JSON.
With --count it exits with 1 if the last look missed a node.`,
		Example: `  posthouse network top
  posthouse network top --count 1
  posthouse network top --interval 10s --output json | jq '.nodes[] | [.node, .in.messages]'`,
		Args: cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			switch {
			case t.interval <= 0:
				return usage("--interval: %v is not above 0", t.interval)
			case t.count < 0:
				return usage("--count: %d is not 1 or more (0: without end)", t.count)
			}
			out, isFile := cmd.OutOrStdout().(*os.File)
			if c.output == "text" && t.count == 0 && isFile && term.IsTerminal(int(out.Fd())) {
				in, _ := cmd.InOrStdin().(*os.File)
				return t.watch(cmd.Context(), in, out)
			}
			return t.print(cmd)
		},
	}
	cmd.Flags().DurationVar(&t.interval, "interval", t.interval, "time between two looks")
	cmd.Flags().IntVar(&t.count, "count", 0, "print it so often, and end (0: without end)")
	return cmd
}

// networkTop looks at the network again and again.
type networkTop struct {
	*common
	interval time.Duration
	count    int
	before   *admin.NetworkTraffic // the last look; nil: there was none
}

// look compares what the nodes have counted with the last time. The first look has no rates.
func (t *networkTop) look(ctx context.Context) (*networkRates, error) {
	now, err := t.admin.Traffic(ctx)
	if err != nil {
		return nil, err
	}
	before := t.before
	if t.before = &now; before == nil {
		before = &admin.NetworkTraffic{}
	}
	return newRates(before, &now, time.Now()), nil
}

// print prints what was seen in each interval.
func (t *networkTop) print(cmd *cobra.Command) error {
	ctx, out := cmd.Context(), cmd.OutOrStdout()
	r, err := t.look(ctx)
	clock := time.NewTicker(t.interval)
	defer clock.Stop()
	for n := 0; err == nil && (t.count == 0 || n < t.count); n++ {
		select {
		case <-ctx.Done():
			return nil
		case <-clock.C:
		}
		if r, err = t.look(ctx); err != nil {
			if ctx.Err() != nil {
				return nil
			}
			break
		}
		if t.output == "json" {
			err = printJSONLine(out, r)
		} else {
			_, err = fmt.Fprintf(out, "%s\n\n", strings.Join(r.lines(standardWidth, standardHeight), "\n"))
		}
	}
	if err != nil {
		return err
	}
	return missingNodes(r.Unreachable)
}

// watch draws it until it is told to end. A node that gives no answer may do so again.
func (t *networkTop) watch(ctx context.Context, in, out *os.File) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	s, err := openScreen(in, out)
	if err != nil {
		return err
	}
	defer s.close()
	go func() {
		select {
		case <-s.quit:
			cancel() // also a look that is under way
		case <-ctx.Done():
		}
	}()
	clock := time.NewTicker(t.interval)
	defer clock.Stop()
	var last []string
	for {
		width, height := s.size()
		r, err := t.look(ctx)
		if ctx.Err() != nil {
			return nil
		}
		if err == nil {
			last = r.lines(width, height)
			err = s.draw(last)
		} else {
			err = s.draw(append([]string{cut(printable(err.Error()), width)}, last[:min(len(last), height-1)]...))
		}
		if err != nil {
			return err
		}
		select {
		case <-ctx.Done():
			return nil
		case <-clock.C:
		}
	}
}
