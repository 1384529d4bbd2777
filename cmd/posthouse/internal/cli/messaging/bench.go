package messaging

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/posthouse/posthouse/cmd/posthouse/bench"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/command"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/exit"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/output"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/human"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/admin"
	"github.com/posthouse/posthouse/waypoint/client"
)

// prefixCheckTimeout limits how long bench waits for the admin API when checking whether --prefix already has receivers. A
// firewall may block that API.
const prefixCheckTimeout = 5 * time.Second

type benchmark struct {
	connector
	confirm        *command.Confirmation
	cfg            bench.Config
	size, maxBytes string
}

func newBench(env *command.Env) *cobra.Command {
	b := &benchmark{Env: env, cfg: bench.Config{Duration: 5 * time.Second}}
	cmd := &cobra.Command{
		Use:   "bench [WORKLOAD...]",
		Short: "Measure throughput and latency",
		Long: `Measure three workloads, or only the ones that you name: stored (a durable subscription), direct (a non-durable subscriber)
and request (request-reply). Without --rate, the command sends as fast as it can, which slows the cluster's other clients.

The command uses random topics under --prefix, where the user needs the permissions send, receive and create. It removes its
subscriptions when it ends, even after Ctrl-C. If the command is killed, the subscriptions expire after a minute.

A wildcard subscription, forwarding rule or history that matches the prefix also gets every test message, and may drop real
messages to make room. The command therefore asks for confirmation if it finds such a match, or if it cannot check your
--prefix through the admin API.

Exits with 1 if a message is refused, missing or duplicated.`,
		Example: `  posthouse bench
  posthouse bench stored --pairs 4 --size 16KiB --duration 30s
  posthouse bench request --window 1   # the latency of one request at a time
  posthouse bench --rate 1000 --prefix team-a/bench --output json`,
		ValidArgs: []string{string(bench.Stored), string(bench.Direct), string(bench.Request)},
		Args:      cobra.ArbitraryArgs,
		RunE:      b.run,
	}
	b.confirm = command.NewConfirmationWithoutDryRun(cmd)
	f := cmd.Flags()
	f.StringVar(&b.cfg.Prefix, "prefix", "posthouse-bench", "prefix of the addresses that the benchmark uses")
	f.Var((*command.Duration)(&b.cfg.Duration), "duration", "how long each workload publishes")
	f.StringVar(&b.maxBytes, "max-bytes", "1GiB", "end a workload early after this much data, or after 10 million messages")

	f.StringVar(&b.size, "size", "1KiB", "size of a message's JSON body")
	f.IntVar(&b.cfg.Pairs, "pairs", 1, "number of publishers, each with its own address and consumer")
	f.IntVarP(&b.cfg.Window, "window", "w", 1000, "maximum messages in flight per pair, within 16 MiB and the policy's limits")
	f.IntVar(&b.cfg.Rate, "rate", 0, "messages per second of all pairs together (default: no limit)")
	command.GroupFlags(f, "Load", "size", "pairs", "window", "rate")
	return cmd
}

// configure checks the flags, and completes b.cfg.
func (b *benchmark) configure() error {
	cfg := &b.cfg
	err := cmp.Or(command.AtLeast("pairs", cfg.Pairs, 1), command.AtLeast("window", cfg.Window, 1),
		command.AtLeast("rate", cfg.Rate, 0), command.AtLeast("duration", cfg.Duration, time.Millisecond))
	if err != nil {
		return err
	}
	// Accept only a plain topic as the prefix. With an address list or a pattern, the benchmark would subscribe to other
	// applications' messages. With /queues/, it would create a queue that outlives the benchmark.
	isTopic := cfg.Prefix != "" && !strings.ContainsAny(cfg.Prefix, "*#,:") && !strings.HasPrefix(cfg.Prefix, "/")
	if !isTopic {
		return exit.Usagef("--prefix: %q must be a plain address, such as team-a/bench", cfg.Prefix)
	}
	size, err := model.ParseSize(b.size)
	if err != nil || size < bench.MinBodySize || size > 16<<20 {
		return exit.Usagef("--size: %q must be a size from %dB to 16MiB", b.size, bench.MinBodySize)
	}
	cfg.MaxBytes, err = model.ParseSize(b.maxBytes)
	if err != nil || cfg.MaxBytes/size < int64(cfg.Pairs) {
		return exit.Usagef("--max-bytes: %q must be a size, such as 1GiB, that allows one message for each pair", b.maxBytes)
	}
	cfg.Prefix = strings.TrimRight(cfg.Prefix, "./")
	cfg.Bodies = bench.JSONBodies(int(size))
	cfg.Timeout = b.Timeout
	cfg.Connect = func(ctx context.Context) (*client.Client, error) { return b.dial(ctx, "") }
	return nil
}

func (b *benchmark) run(cmd *cobra.Command, workloads []string) (err error) {
	for _, name := range workloads {
		if !slices.Contains(cmd.ValidArgs, name) {
			return exit.Usagef("there is no workload %q; choose stored, direct or request", name)
		}
	}
	if len(workloads) == 0 {
		workloads = cmd.ValidArgs
	}
	if err := b.configure(); err != nil {
		return err
	}
	if err := b.prepare(cmd); err != nil {
		return err
	}
	if ok, err := b.confirm.Proceed(func() (command.Preview, error) { return command.Preview{Losses: b.losses(cmd)}, nil }); !ok {
		return err
	}
	var results []*bench.Result
	for _, name := range workloads {
		var r *bench.Result
		if r, err = b.measure(cmd, name); r != nil {
			results = append(results, r)
			err = cmp.Or(err, r.Check())
		}
		if err != nil || cmd.Context().Err() != nil {
			break
		}
	}
	if len(results) == 0 {
		return err
	}
	return errors.Join(err, output.Print(b.Out, results, printBench))
}

// losses describes how a run could harm other receivers.
func (b *benchmark) losses(cmd *cobra.Command) []string {
	matched, checked := b.prefixIsMatched(cmd.Context())
	switch {
	case matched:
		return []string{fmt.Sprintf("can flood a wildcard subscription, forwarding rule or history that matches %s/*, "+
			"and push out its messages; another --prefix avoids that", b.cfg.Prefix)}
	case !checked && cmd.Flags().Changed("prefix"):
		// The check was not possible. Ask for confirmation, because a prefix that the user chose probably overlaps an
		// application's addresses.
		return []string{fmt.Sprintf("can push out the messages of any wildcard subscription, forwarding rule or history that matches %s/*; "+
			"checking for those needs a reachable --api and the monitor role", b.cfg.Prefix)}
	case !checked:
		fmt.Fprintf(b.stderr, "note: assuming that nothing subscribes to %s/*; checking needs a reachable --api and the monitor role\n",
			b.cfg.Prefix)
	}
	return nil
}

// prefixIsMatched reports whether a random topic under the prefix has receivers, such as a wildcard subscription. checked is
// false if the admin API gave no answer.
func (b *benchmark) prefixIsMatched(ctx context.Context) (matched, checked bool) {
	node := b.Server.AdminTargetFor(b.Target)
	if node == nil {
		return false, false
	}
	ctx, cancel := context.WithTimeout(ctx, prefixCheckTimeout)
	defer cancel()
	api := openAsMonitor(ctx, node, prefixCheckTimeout)
	if api == nil {
		return false, false
	}
	paths, err := api.Paths(ctx, admin.PathsRequest{Address: b.cfg.Prefix + "/" + rand.Text()})
	if err != nil {
		return false, false
	}
	if paths.Distribution == "shared" {
		// The policy declares the addresses under the prefix to be queues. No receiver can be harmed, because the node refuses
		// the benchmark before any message is sent.
		return false, true
	}
	return paths.Store != nil || len(paths.To) > 0, true
}

func (b *benchmark) measure(cmd *cobra.Command, workload string) (*bench.Result, error) {
	bar := output.Progress(cmd.ErrOrStderr(), -1, workload)
	defer bar.Finish()
	cfg := b.cfg
	cfg.Workload = bench.Workload(workload)
	cfg.Progress = func() { _ = bar.Add(1) }
	result, err := bench.Run(cmd.Context(), cfg)
	if refusal, ok := errors.AsType[*client.Error](err); ok {
		switch refusal.Condition {
		case "amqp:unauthorized-access":
			return result, fmt.Errorf("%w; choose a --prefix under which you may send, receive and create", err)
		case "amqp:not-allowed":
			return result, fmt.Errorf("%w; bench needs a --prefix whose policy allows ordinary topics", err)
		}
	}
	return result, explainAttach(err)
}

func printBench(w io.Writer, results []*bench.Result) {
	rates := output.NewTable(w, "WORKLOAD", "MESSAGES/S", "MIB/S", "SECONDS", "WINDOW", "SENT", "MISSING", "DUPLICATES")
	for _, r := range results {
		rates.Row(r.Workload, human.Rate(r.Rate), human.Rate(r.Rate*float64(r.Size)/(1<<20)), fmt.Sprintf("%.2f", r.Seconds),
			human.Count(r.Window), human.Count(r.Sent), r.Missing, r.Duplicates)
	}
	rates.Flush()
	fmt.Fprintln(w)
	latencies := output.NewTable(w, "WORKLOAD", "TIME UNTIL", "P50", "P90", "P99", "MAX")
	for _, r := range results {
		row := func(event string, l bench.Latency) {
			latencies.Row(r.Workload, event, bench.Short(l.P50), bench.Short(l.P90), bench.Short(l.P99), bench.Short(l.Max))
		}
		if r.Workload == bench.Request {
			row("answered", r.Confirmed)
			continue
		}
		row("accepted", r.Confirmed)
		row("delivered", r.Delivered)
	}
	latencies.Flush()
}
