package main

import (
	"cmp"
	"flag"
	"fmt"
	"os"
	"strconv"
	"testing"
	"time"

	"github.com/posthouse/posthouse/test/proc"
)

func main() {
	var o tableOptions
	var f failoverOptions
	small := flag.Bool("quick", false, "a few moments for each case: it shows that all of them work, and little else")
	flag.StringVar(&o.run, "run", "", "only cases whose name contains this, and the machine's limits; isolation: only such neighbours")
	flag.StringVar(&o.format, "format", "table", "table, or go for benchstat")
	flag.DurationVar(&o.scale.length, "time", 0, "how long each case publishes (default 3s)")
	flag.IntVar(&o.count, "count", 1, "how many times each case is run")
	flag.IntVar(&f.rounds, "rounds", 30, "failover: how many times a leader is killed")
	bound := flag.String("bound", "", `the limit above which the benchmark fails; 0 disables it
table: bytes written per message with many idle subscriptions, as a multiple of one subscription's (default 1.1)
failover: the median pause in publishing or delivery (default 3s); any pause above 10s also fails
isolation: p99 latency beside a neighbour, as a multiple of p99 alone (default 2, or the cost of a busy core)
crowd: a node's memory with 10,000 connections, in MiB (default 1024)`)
	flag.Parse()
	what := "table"
	if flag.NArg() > 0 {
		what = flag.Arg(0)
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
	most, err := limit(what, *bound)
	if err != nil {
		fmt.Fprintln(os.Stderr, "bench: -bound:", err)
		os.Exit(2)
	}
	o.bound = most
	f.bound = time.Duration(most * float64(time.Second))
	measure, ok := map[string]func(testing.TB) error{
		"table":     func(t testing.TB) error { return table(t, o) },
		"failover":  func(t testing.TB) error { return failover(t, f) },
		"crowd":     func(t testing.TB) error { return crowd(t, o, most) },
		"isolation": func(t testing.TB) error { return isolation(t, o, most) },
	}[what]
	if !ok || flag.NArg() > 0 {
		fmt.Fprintf(os.Stderr, "bench: what is %q? There are failover, crowd, isolation, and flags (-help)\n", flag.Args())
		os.Exit(2)
	}
	err = withTB(measure)
	proc.RemoveBinaries()
	if err != nil {
		fmt.Fprintln(os.Stderr, "bench:", err)
		os.Exit(1)
	}
}

// limit is what -bound says: seconds for failover, else a number.
func limit(what, bound string) (float64, error) {
	if what == "failover" {
		d, err := time.ParseDuration(cmp.Or(bound, "3s"))
		return d.Seconds(), err
	}
	return strconv.ParseFloat(cmp.Or(bound, map[string]string{"table": "1.1", "crowd": "1024", "isolation": "2"}[what], "0"), 64)
}

// withTB gives f what the packages for tests need, outside of a test.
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
	if !ran || r.N == 0 && err == nil {
		err = fmt.Errorf("the nodes could not be run (see above)")
	}
	return err
}
