package main

import (
	"errors"
	"fmt"
	"os"
	"slices"
	"strings"
	"testing"
	"text/tabwriter"
	"time"

	"github.com/posthouse/posthouse/test/harness/cluster"
)

// tableOptions selects and configures the cases.
type tableOptions struct {
	run    string // substring of the case names
	format string // "table" or "go"
	scale  scale
	count  int
	bound  float64 // see checkBytes
}

// table runs the cases in order and prints a row for each.
func table(t testing.TB, o tableOptions) error {
	c := cluster.Start(t, cluster.Options{
		OnDisk: true, Routers: routers,
		Config: "limits:\n  default: {max-messages: 5000000, max-bytes: 20GiB, max-in-flight: 5000}\n" +
			"policies:\n  - {pattern: end-to-end.#, settlement: end-to-end}\n",
	})
	dir, err := os.MkdirTemp("", "posthouse-bench-")
	if err != nil {
		return err
	}
	defer os.RemoveAll(dir)
	e := &environment{t: t, nodes: c.Nodes, routers: c.Routers, dir: dir, scale: o.scale}
	results := map[string]result{}
	w := tabwriter.NewWriter(os.Stdout, 0, 0, 2, ' ', 0)
	if o.format == "table" {
		fmt.Fprintln(w, "case\top/s\tMB/s\tmean\tp99\tfsyncs/op\tB/op\tratio\tB ratio\tto\t")
	}
	var errs []error
	for _, x := range selectCases(allCases(o.scale), o.run) {
		for range o.count {
			r, err := x.run(e)
			if err != nil {
				return fmt.Errorf("%s: %w", x.name, err)
			}
			results[x.name] = r
			errs = append(errs, checkBytes(x, r, results[x.base], o.bound), checkCost(x, r, results[x.base]))
			if o.format == "go" {
				fmt.Println(goLine(x, r))
				continue
			}
			fmt.Fprintln(w, line(x, r, results[x.base]))
			fmt.Fprintf(os.Stderr, "%-60s %10.0f op/s\n", x.name, r.rate())
		}
	}
	if o.format == "table" {
		fmt.Fprint(w, legend)
	}
	return errors.Join(append(errs, w.Flush())...)
}

// selectCases returns the cases whose name contains filter, the cases that their bounds refer to, and the
// machine's limits.
func selectCases(all []benchCase, filter string) []benchCase {
	selected := map[string]bool{}
	for _, x := range all {
		if strings.Contains(x.name, filter) || strings.HasPrefix(x.name, "machine/") {
			selected[x.name] = true
			selected[x.base] = selected[x.base] || x.boundBytes || x.maxCost > 0
		}
	}
	return slices.DeleteFunc(all, func(x benchCase) bool { return !selected[x.name] })
}

// checkBytes returns an error if a case with boundBytes wrote more than bound times as many bytes per message as its
// base case. A bound of 0 disables the check.
func checkBytes(x benchCase, r, base result, bound float64) error {
	got, want := r.perOp().bytes, base.perOp().bytes
	switch {
	case !x.boundBytes || bound == 0:
	case got == 0 || want == 0:
		return fmt.Errorf("%s: no written bytes were measured", x.name)
	case got > bound*want:
		return fmt.Errorf("%s writes %.0f bytes per message, %.2f times as many as %s; the limit is %.2f", x.name, got, got/want, x.base, bound)
	}
	return nil
}

// checkCost returns an error if a case exceeds its maxCost.
func checkCost(x benchCase, r, base result) error {
	if cost := base.rate() / r.rate(); x.maxCost > 0 && cost > x.maxCost {
		return fmt.Errorf("%s takes %.2f times as long per message as %s; the limit is %.2f", x.name, cost, x.base, x.maxCost)
	}
	return nil
}

const legend = `
op         a message; in ten-subscriptions a delivery; in attach an attach
mean, p99  latency, where operations are timed individually
fsyncs/op  summed over all three nodes
B/op       bytes committed to logs and states, summed over all three nodes
ratio      op/s relative to the case under "to"; B ratio is the same for B/op
`

// line formats a case's row of the table.
func line(x benchCase, r, base result) string {
	b := &strings.Builder{}
	fmt.Fprintf(b, "%s\t%.0f\t", x.name, r.rate())
	cell := func(known bool, format string, v any) {
		if known {
			fmt.Fprintf(b, format, v)
		}
		b.WriteByte('\t')
	}
	own, others := r.perOp(), base.perOp()
	cell(x.size > 0, "%.1f", r.rate()*float64(x.size)/1e6)
	cell(len(r.each) > 0, "%v", short(r.mean()))
	cell(len(r.each) > 0, "%v", short(r.p99()))
	cell(own.bytes > 0, "%.4f", own.fsyncs)
	cell(own.bytes > 0, "%.0f", own.bytes)
	other := base.ops > 0 && x.base != x.name
	cell(other, "%.2f", r.rate()/base.rate())
	cell(other && own.bytes > 0 && others.bytes > 0, "%.2f", own.bytes/others.bytes)
	cell(other, "%s", x.base)
	return b.String()
}

// short rounds a duration to about three digits.
func short(d time.Duration) time.Duration {
	switch {
	case d > 100*time.Millisecond:
		return d.Round(time.Millisecond)
	case d > time.Millisecond:
		return d.Round(10 * time.Microsecond)
	}
	return d.Round(100 * time.Nanosecond)
}

// goLine formats a result like a Go benchmark.
func goLine(x benchCase, r result) string {
	b := &strings.Builder{}
	fmt.Fprintf(b, "Benchmark%s %d %.1f ns/op %.0f op/s", x.name, r.ops, float64(r.took.Nanoseconds())/float64(max(r.ops, 1)), r.rate())
	if len(r.each) > 0 {
		fmt.Fprintf(b, " %d p99-ns", r.p99().Nanoseconds())
	}
	if own := r.perOp(); own.bytes > 0 {
		fmt.Fprintf(b, " %.4f fsyncs/op %.0f committed-B/op", own.fsyncs, own.bytes)
	}
	return b.String()
}
