package main

import (
	"cmp"
	"errors"
	"flag"
	"fmt"
	"os"
	"slices"
	"testing"
	"time"

	"github.com/posthouse/posthouse/test/harness/cluster"
)

// benchmark is a measurement with a bound.
type benchmark struct {
	name    string
	bound   float64
	meaning string // of the bound
	run     func(testing.TB, options) error
}

var benchmarks = []benchmark{
	{"idle", 1.1, "bytes written per message with 10,000 idle subscriptions, as a multiple of one subscription's", idleCost},
	{"wildcard", 1.5, "time per publish with 10,000 patterns, as a multiple of the time with one", wildcardCost},
	{"growth", 0.6, "what each of six members stores and writes per message, as a fraction of what each of three did", growth},
	{"crowd", 1024, "a node's memory with 10,000 connections, in MiB", crowd},
	{"hosts", 4096, "a node's memory in MiB while 1,000 OpenStack hosts start, and start again with one node down", hosts},
	{"devices", 3, "the median pause after the leader of 50,000 attached subscriptions is killed, in seconds", devices},
	{"logins", 180, "seconds until 5,000 TLS clients that connect at once are all in, also on a fifth of a core", loginStorms},
	{"selectors", 1000, "a lower bound: messages per second past 2,000 cheap selectors, or 10 of 32 KiB", selectorRates},
	{"isolation", 2, "p99 latency beside a misbehaving client, as a multiple of p99 alone; or the cost of a busy core", isolation},
	{"replay", 2, "a live subscriber's p99 latency beside a long replay, as a multiple of p99 alone", replayCost},
	{"compare", 2, "a live subscriber's p99 latency while the replicas are compared, as a multiple of p99 alone", comparisonCost},
	{"waiting", 0.5, "a lower bound: the rate past 90,000 waiting messages, as a fraction of the in-order rate", waitingCost},
	{"priority", 1, "seconds in which an urgent message passes a backlog of a million", priorityLatency},
	{"overflow", 0.8, "a lower bound: the rate beside an overflowing subscription, as a fraction of that with keep-dropped off", overflowCost},
	{"absent", 2, "CPU and bytes per publish to absent subscribers at a size limit, as a multiple of those below it", absentCost},
	{"lastvalue", 0.3, "a lower bound: the rate of updates to 100,000 keys, as a fraction of that without last-value", lastValueCost},
	{"client", 0.9, "a lower bound: the Go client's rates, as a fraction of plain go-amqp's", clientRate},
	{"acks", 1.3, "Raft entries per message, at 50 messages per second with a consumer", ackCost},
	{"large", 0.9, "a lower bound: bytes per second in messages of 1 MiB or more, as a fraction of those with 100 KiB", largeRate},
	{"moves", 10, "Raft entries per 1,000 messages that become dead letters, or are requeued", moveCost},
	{"site", 5000, "a lower bound: messages per second that a forwarding rule moves over a round trip of 100 ms", siteRate},
	{"shards", 0.45, "a lower bound: the rate on a slow disk with 12 shards, as a fraction of that with 3", shardCost},
	{"failover", 3, "the median pause after a leader is killed, in seconds; any pause above 10 also fails", failover},
}

// options configures one benchmark.
type options struct {
	scale
	bound float64 // 0 disables it
	run   string  // a substring of the rows to run

	baseline string // the path of a binary to compare with
}

// scale sets the size of the benchmarks.
type scale struct {
	length      time.Duration // of one measurement
	history     int           // messages to replay; each step of growth stores half as many in each shard
	backlog     int           // messages of 1 KiB that a comparison covers
	waiting     int           // messages that wait in a queue, and good messages that pass them
	routine     int           // messages that an urgent one passes
	many        int           // subscriptions or patterns in one namespace
	connections int           // to one node
	links       int           // on one connection
	failovers   int           // leader kills
	hosts       int           // of an OpenStack cloud
	devices     int           // each with a durable subscription
	keys        int           // in a backlog with last-value
	keyRounds   int           // comparisons of a cluster with last-value and a cluster without
}

var (
	full = scale{
		length: 3 * time.Second, history: 100_000, waiting: 90_000, many: 10_000, connections: 10_000, links: 5000, failovers: 30,
		hosts: 1000, devices: 50_000, keys: 100_000, keyRounds: 3, routine: 1_000_000, backlog: 2 << 20,
	}
	quick = scale{
		length: 200 * time.Millisecond, history: 2000, waiting: 2000, many: 200, connections: 500, links: 500, failovers: 1,
		hosts: 5, devices: 300, keys: 1000, keyRounds: 1, routine: 5000, backlog: 2000,
	}
)

func main() {
	selected, o, err := parseFlags()
	if err != nil {
		fmt.Fprintln(os.Stderr, "bench:", err)
		os.Exit(2)
	}
	status := 0
	for _, b := range selected {
		fmt.Printf("== %s\n", b.name)
		o.bound = b.bound
		if err := withTB(func(t testing.TB) error { return b.run(t, o) }); err != nil {
			fmt.Fprintf(os.Stderr, "bench: %s: %v\n", b.name, err)
			status = 1
		}
	}
	cluster.RemoveBinaries()
	os.Exit(status)
}

// parseFlags returns the benchmarks to run, each with the bound that applies.
func parseFlags() (selected []benchmark, o options, err error) {
	isQuick := flag.Bool("quick", false, "run briefly and without bounds, only to check that each benchmark works")
	flag.StringVar(&o.run, "run", "", "wildcard, logins, isolation, waiting, overflow, absent, client, site: run only the rows whose name contains this")
	flag.StringVar(&o.baseline, "baseline", "", "overflow: compare with this binary, instead of with keep-dropped off")
	length := flag.Duration("time", 0, "the length of one measurement (default 3s)")
	rounds := flag.Int("rounds", 0, "failover: how many times a leader is killed (default 30)")
	bound := flag.Float64("bound", -1, "replaces the benchmark's bound, unless negative; 0 disables it")
	flag.Usage = usage
	flag.Parse()

	selected = slices.Clone(benchmarks)
	if name := flag.Arg(0); name != "" {
		selected = slices.DeleteFunc(selected, func(b benchmark) bool { return b.name != name })
		if len(selected) == 0 {
			return nil, o, fmt.Errorf("there is no benchmark %q; -help lists them", name)
		}
		flag.CommandLine.Parse(flag.Args()[1:])
	}
	if flag.NArg() > 0 {
		return nil, o, fmt.Errorf("unexpected arguments %q; name one benchmark, or none to run all", flag.Args())
	}

	o.scale = full
	if *isQuick {
		o.scale = quick
		*bound = max(*bound, 0)
	}
	o.length = cmp.Or(*length, o.length)
	o.failovers = cmp.Or(*rounds, o.failovers)
	if *bound >= 0 {
		for i := range selected {
			selected[i].bound = *bound
		}
	}
	return selected, o, nil
}

func usage() {
	fmt.Fprint(os.Stderr, "usage: go run ./test/bench [BENCHMARK] [FLAG...]\n\nbenchmarks and their bounds:\n")
	for _, b := range benchmarks {
		fmt.Fprintf(os.Stderr, "  %-10s %4v  %s\n", b.name, b.bound, b.meaning)
	}
	fmt.Fprintln(os.Stderr, "\nflags:")
	flag.PrintDefaults()
}

// withTB runs f with a testing.TB, which the cluster harness needs. The nodes have stopped when it returns.
func withTB(f func(t testing.TB) error) (err error) {
	testing.Init()
	flag.Set("test.benchtime", "1x")
	ran := false
	r := testing.Benchmark(func(b *testing.B) {
		if !ran {
			ran = true
			err = f(printingTB{b})
		}
	})
	if !ran || (r.N == 0 && err == nil) {
		err = errors.New("cannot run the nodes (see above)")
	}
	return err
}

// printingTB prints the failures that the cluster harness reports, because testing.Benchmark discards them.
type printingTB struct{ testing.TB }

func (t printingTB) Errorf(format string, args ...any) {
	fmt.Fprintf(os.Stderr, format+"\n", args...)
	t.Fail()
}

func (t printingTB) Fatalf(format string, args ...any) {
	t.Errorf(format, args...)
	t.FailNow()
}

func (t printingTB) Fatal(args ...any) {
	fmt.Fprintln(os.Stderr, args...)
	t.FailNow()
}
