package main

import (
	"cmp"
	"fmt"
	"io"
	"math"
	"runtime"
	"slices"
	"strconv"
	"text/tabwriter"
)

// report is the outcome of a comparison.
type report struct {
	Setup   string   `json:"setup"`
	Systems []string `json:"systems"` // with their versions
	Results []result `json:"results"` // with only the fastest mode of each system
	Modes   []result `json:"modes"`   // the results of all modes
	Ratios  []ratio  `json:"ratios"`

	rows    []row
	systems []*system
}

// ratio is a Posthouse binary's result in a metric that has a floor.
type ratio struct {
	Row     string  `json:"row"`
	Metric  string  `json:"metric"`
	System  string  `json:"system"`
	Against string  `json:"against,omitempty"` // if empty, Value is the metric itself
	Value   float64 `json:"value"`
	Floor   string  `json:"floor"`
	Met     bool    `json:"met"`
}

func newReport(o *options, systems []*system) *report {
	r := &report{systems: systems, Setup: fmt.Sprintf(
		"Three nodes and the client share %d cores. Window of %d messages, medians of %d runs of %v (sustained: %v).",
		runtime.NumCPU(), o.window, o.rounds, o.length, sustainedFactor*o.length)}
	for _, s := range systems {
		r.Systems = append(r.Systems, s.name+" "+s.version)
	}
	return r
}

// find returns a system's result in a row, or nil if it has none.
func (r *report) find(row, system string) *result {
	i := slices.IndexFunc(r.Results, func(res result) bool { return res.Row == row && res.System == system })
	if i < 0 {
		return nil
	}
	return &r.Results[i]
}

// add adds a result. Of a system's modes in a row, Results keeps the one with the highest median rate.
func (r *report) add(res result) {
	if res.Mode != "" {
		r.Modes = append(r.Modes, res)
	}
	switch other := r.find(res.Row, res.System); {
	case other == nil:
		r.Results = append(r.Results, res)
	case other.Error != "":
		// A failure stays in the report, because the mode that failed may be the faster one.
	case res.Error != "" || res.Median.Rate > other.Median.Rate:
		*other = res
	}
}

// mode returns the mode of a system's result in a row, if it has one.
func (r *report) mode(row, system string) string {
	if res := r.find(row, system); res != nil {
		return res.Mode
	}
	return ""
}

// median returns a system's medians in a row, unless it did not run the row or failed.
func (r *report) median(row, system string) (sample, bool) {
	res := r.find(row, system)
	if res == nil || res.Error != "" {
		return sample{}, false
	}
	return res.Median, true
}

func (r *report) addRatios() {
	for _, row := range r.rows {
		for _, f := range row.floors {
			divisor := 1.0
			if f.against != "" {
				other, _ := r.median(row.name, f.against)
				divisor = f.metric.of(other)
			}
			for _, s := range r.systems {
				own, ok := r.median(row.name, s.name)
				if !ok || s.kind != kindPosthouse || divisor == 0 {
					continue
				}
				value := f.metric.of(own) / divisor
				description, met := f.check(value)
				r.Ratios = append(r.Ratios, ratio{row.name, f.metric.name, s.name, f.against, value, description, met})
			}
		}
	}
}

const legend = `
range: the slowest and fastest run. Latency is from publish to confirmation. CPU: 100% is one core.
us/msg: the nodes' CPU time per message. RSS: the peak of the largest node. written: per payload byte, by all nodes.
(async), (batch): the faster of two modes of NATS in that row, asynchronous or fast batch publishing.
(defaults), (high credit), (8 links), (4 connections): the fastest mode of RabbitMQ in that row; see test/README.md.
`

func (r *report) print(out io.Writer) {
	fmt.Fprintln(out, r.Setup)
	for _, s := range r.Systems {
		fmt.Fprintln(out, " ", s)
	}
	w := tabwriter.NewWriter(out, 0, 0, 2, ' ', 0)
	fmt.Fprintln(w, "\nrow\tsystem\tmsg/s\trange\tp50 ms\tp99 ms\tp99.9 ms\tCPU %\tclient %\tus/msg\tRSS MiB\twritten")
	var failovers []result
	lastRow := ""
	for _, res := range r.Results {
		if res.Median.Failover > 0 {
			failovers = append(failovers, res)
			continue
		}
		if res.Row != lastRow {
			lastRow = res.Row
			fmt.Fprint(w, res.Row)
		}
		label := withMode(res.System, res.Mode)
		if res.Error != "" {
			fmt.Fprintf(w, "\t%s\tFAILED\t\t\t\t\t\t\t\t\t\n", label)
			continue
		}
		m, low, high := res.Median, math.Inf(1), 0.0
		for _, s := range res.Samples {
			low, high = min(low, s.Rate), max(high, s.Rate)
		}
		spread := "-"
		if low < high {
			spread = fmt.Sprintf("%+.0f%% %+.0f%%", 100*(low/m.Rate-1), 100*(high/m.Rate-1))
		}
		fmt.Fprintf(w, "\t%s\t%s\t%s", label, number(m.Rate), spread)
		for _, v := range []float64{m.P50, m.P99, m.P999, m.ServerCPU, m.ClientCPU, m.Cost, m.RSS, m.Written} {
			fmt.Fprint(w, "\t", number(v))
		}
		fmt.Fprintln(w)
	}
	fmt.Fprint(w, legend)
	printModes(w, r.Modes)
	printFailovers(w, failovers)
	if len(r.Ratios) > 0 {
		fmt.Fprintln(w, "\nrow\tmetric\tsystem\tagainst\tratio or value\tfloor\t")
	}
	for _, x := range r.Ratios {
		verdict := map[bool]string{true: "ok", false: "REGRESSED"}[x.Met]
		against := withMode(x.Against, r.mode(x.Row, x.Against))
		fmt.Fprintf(w, "%s\t%s\t%s\t%s\t%.2f\t%s\t%s\n",
			x.Row, x.Metric, x.System, cmp.Or(against, "-"), x.Value, x.Floor, verdict)
	}
	w.Flush()
}

// printModes prints the rate of every mode, including the slower ones that the main table leaves out.
func printModes(w io.Writer, results []result) {
	if len(results) > 0 {
		fmt.Fprintln(w, "\nrow\tsystem\tmode\tmsg/s\tp50 ms")
	}
	for _, res := range results {
		fmt.Fprintf(w, "%s\t%s\t%s\t%s\t%s\n", res.Row, res.System, res.Mode, number(res.Median.Rate), number(res.Median.P50))
	}
}

// printFailovers prints the results of the failover rows, which share no column with the other rows.
func printFailovers(w io.Writer, results []result) {
	if len(results) > 0 {
		fmt.Fprintln(w, "\nrow\tsystem\tfailovers\tmedian s\tworst s")
	}
	for _, res := range results {
		fmt.Fprintf(w, "%s\t%s\t%d\t%s\t%s\n",
			res.Row, res.System, len(res.Samples), number(res.Median.Failover), number(res.Median.WorstFailover))
	}
}

// number formats a measurement with about three significant digits, and zero as a dash.
func number(v float64) string {
	switch {
	case v == 0:
		return "-"
	case v < 10:
		return fmt.Sprintf("%.2f", v)
	case v < 100:
		return fmt.Sprintf("%.1f", v)
	}
	unit := math.Pow(10, math.Floor(math.Log10(v))-2)
	return commas(int(math.Round(v/unit) * unit))
}

// commas formats n with thousands separators.
func commas(n int) string {
	if n < 1000 {
		return strconv.Itoa(n)
	}
	return fmt.Sprintf("%s,%03d", commas(n/1000), n%1000)
}
