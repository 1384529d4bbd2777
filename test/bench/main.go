package main

import (
	"cmp"
	"flag"
	"fmt"
	"os"
	"strconv"
	"testing"
	"time"

	"github.com/posthouse/posthouse/test/harness/cluster"
)

func main() {
	var o tableOptions
	var f failoverOptions
	small := flag.Bool("quick", false, "run each case briefly, only to check that it works")
	flag.StringVar(&o.run, "run", "", "run only cases (or isolation neighbors, or waiting rows) whose name contains this")
	flag.StringVar(&o.format, "format", "table", "table, or go for benchstat")
	flag.DurationVar(&o.scale.length, "time", 0, "how long each case publishes (default 3s)")
	flag.IntVar(&o.count, "count", 1, "how many times each case is run")
	flag.IntVar(&f.rounds, "rounds", 30, "failover: how many times a leader is killed")
	bound := flag.String("bound", "", `the limit above which the benchmark fails; 0 disables it
table: bytes written per message with many idle subscriptions, as a multiple of one subscription's (default 1.1)
failover: the median pause in publishing or delivery (default 3s); any pause above 10s also fails
isolation: p99 latency beside a neighbor, as a multiple of p99 alone (default 2, or the cost of a busy core)
replay: a live subscriber's p99 latency beside a long replay, as a multiple of p99 alone (default 2)
waiting: a lower limit for the rate past 90,000 waiting messages, as a fraction of the in-order rate (default 0.5)
crowd: a node's memory with 10,000 connections, in MiB (default 1024)`)
	flag.Parse()
	command := "table"
	if flag.NArg() > 0 {
		command = flag.Arg(0)
		flag.CommandLine.Parse(flag.Args()[1:])
	}
	length := o.scale.length
	o.scale = full
	if *small {
		o.scale = quick
	}
	if length > 0 {
		o.scale.length = length
	}
	boundValue, err := limit(command, *bound)
	if err != nil {
		fmt.Fprintln(os.Stderr, "bench: -bound:", err)
		os.Exit(2)
	}
	o.bound = boundValue
	f.bound = time.Duration(boundValue * float64(time.Second))
	measure, ok := map[string]func(testing.TB) error{
		"table":     func(t testing.TB) error { return table(t, o) },
		"failover":  func(t testing.TB) error { return failover(t, f) },
		"crowd":     func(t testing.TB) error { return crowd(t, o, boundValue) },
		"replay":    func(t testing.TB) error { return replayCost(t, o, boundValue) },
		"waiting":   func(t testing.TB) error { return waitingCost(t, o, boundValue) },
		"isolation": func(t testing.TB) error { return isolation(t, o, boundValue) },
	}[command]
	if !ok || flag.NArg() > 0 {
		fmt.Fprintf(os.Stderr, "bench: unknown arguments %q; the commands are failover, crowd, isolation, replay and waiting (see -help)\n",
			flag.Args())
		os.Exit(2)
	}
	err = withTB(measure)
	cluster.RemoveBinaries()
	if err != nil {
		fmt.Fprintln(os.Stderr, "bench:", err)
		os.Exit(1)
	}
}

// limit parses -bound: a duration in seconds for failover, and otherwise a number.
func limit(command, bound string) (float64, error) {
	if command == "failover" {
		d, err := time.ParseDuration(cmp.Or(bound, "3s"))
		return d.Seconds(), err
	}
	defaults := map[string]string{"table": "1.1", "crowd": "1024", "isolation": "2", "replay": "2", "waiting": "0.5"}
	return strconv.ParseFloat(cmp.Or(bound, defaults[command], "0"), 64)
}

// withTB runs f with a testing.TB, which the cluster harness needs.
func withTB(f func(t testing.TB) error) (err error) {
	testing.Init()
	flag.Set("test.benchtime", "1x")
	ran := false
	r := testing.Benchmark(func(b *testing.B) {
		if !ran {
			ran = true
			err = f(b)
		}
	})
	if !ran || (r.N == 0 && err == nil) {
		err = fmt.Errorf("cannot run the nodes (see above)")
	}
	return err
}
