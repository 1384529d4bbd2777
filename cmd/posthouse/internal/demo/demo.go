package demo

import (
	"context"
	"errors"
	"fmt"
	"io"
	"sync/atomic"
	"time"

	"github.com/spf13/cobra"

	"github.com/posthouse/posthouse/cmd/posthouse/bench"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/exit"
)

// The demo's address, and the names of its two subscriptions. "billing" has room for all messages, whereas "dashboard" keeps at
// most limitedMaxMessages.
const (
	address            = "demo.orders"
	subscription       = "billing"
	limited            = "dashboard"
	limitedMaxMessages = 1000
)

type demo struct {
	out         io.Writer
	messages    int
	keepRunning bool

	cluster         *cluster
	ledger          *bench.Ledger
	limitedResult   limitedResult
	killed          *child
	movedPublishers atomic.Int32 // publishers that failed over to another node while publishing
	started         time.Time
}

// New returns the demo command.
func New() *cobra.Command {
	d := &demo{}
	var trafficNodes []string
	cmd := &cobra.Command{
		Use:   "demo",
		Short: "Kill a leader of a three-node cluster and lose no message",
		Long: `Start three nodes as child processes on 127.0.0.1 and publish to a durable subscription whose subscriber is
disconnected. Half-way through, kill -9 the leader of its shard. The publisher at that node moves to another and resends.
Then subscribe at another node and verify that every accepted message arrives exactly once and in order.
Finally, exceed a retention limit, and recover the messages that the limit has dropped.

The demo cleans up after itself. It exits with 0 if nothing was lost or duplicated.

With --keep, it restarts the killed node, leaves the cluster running with light background traffic, and prints the URL
of the web console and the command that stops everything.`,
		Example: `  posthouse demo
  posthouse demo --messages 200000
  posthouse demo --keep   # leave the cluster running, and watch it in the web console`,
		Args: cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			if len(trafficNodes) > 0 {
				runTraffic(cmd.Context(), trafficNodes)
				return nil
			}
			if d.messages < 1000 {
				return exit.With(exit.Usage,
					fmt.Errorf("--messages: %d is too few to kill a leader half-way; use at least 1000", d.messages))
			}
			d.out = cmd.OutOrStdout()
			return d.run(cmd.Context())
		},
	}
	cmd.Flags().IntVarP(&d.messages, "messages", "n", 50_000, "number of messages to publish")
	cmd.Flags().BoolVar(&d.keepRunning, "keep", false, "leave the cluster running, with background traffic")
	cmd.Flags().StringArrayVar(&trafficNodes, "traffic", nil, "only run the background traffic of --keep, against this AMQP address")
	cmd.Flags().Lookup("traffic").Hidden = true
	return cmd
}

func (d *demo) printf(format string, args ...any) { fmt.Fprintf(d.out, format+"\n", args...) }

// run runs all steps. It removes the cluster afterwards, unless the run succeeds and --keep is set.
func (d *demo) run(ctx context.Context) (err error) {
	d.started = time.Now()
	// The ledger tracks each message from publish to delivery, to detect losses and duplicates. It needs room for all messages,
	// because all are published before any is delivered.
	d.ledger = bench.NewLedger(d.messages)
	if d.cluster, err = newCluster(d.keepRunning); err != nil {
		return err
	}
	defer func() {
		if !d.keepRunning || err != nil {
			d.cluster.stop()
		}
	}()
	steps := []func(context.Context) error{d.start, d.subscribe, d.publish, d.replay, d.showLimit, d.redeliver, d.report}
	if d.keepRunning {
		steps = append(steps, d.keep)
	}
	for _, step := range steps {
		if err := step(ctx); err != nil {
			if ctx.Err() != nil {
				return errors.New("interrupted; everything is cleaned up")
			}
			return fmt.Errorf("%w\n%s", err, d.cluster.logs())
		}
	}
	return nil
}

func (d *demo) start(ctx context.Context) error {
	d.printf("Starting three nodes as separate processes, with data under %s", d.cluster.dir)
	start := time.Now()
	if err := d.cluster.start(ctx); err != nil {
		return err
	}
	for _, n := range d.cluster.nodes {
		d.printf("  node %s   amqp://%s   http://%s   pid %d", n.name, n.amqp, n.admin, n.cmd.Process.Pid)
	}
	leaders, err := d.cluster.leaders(ctx)
	if err != nil {
		return err
	}
	d.printf("The cluster has formed in %s; leaders: %s", since(start), leaders)
	return nil
}

func since(t time.Time) string { return time.Since(t).Round(10 * time.Millisecond).String() }
