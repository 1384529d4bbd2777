package console

import (
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/human"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// chart is the data of the template "chart", which plots values over time. All coordinates are percentages of the plot, so that
// the plot stretches with the page but the text does not.
type chart struct {
	Label          string // for screen readers
	Note           string
	Series         []series
	XTicks, YTicks []axisTick

	past, future time.Duration
	top          float64
}

// series is a line, with an optional area below it.
type series struct {
	Name, Class string
	Line, Area  string // SVG points
}

type axisTick struct {
	At    string // such as "25%"
	Text  string
	Major bool // shown on a narrow screen too
}

// point is a value at a time relative to now.
type point struct {
	at    time.Duration
	value float64
}

// pastWindow returns the time span of a chart whose oldest data has the given age. The span grows in steps from 2 minutes to an
// hour, so that a recently started node still fills the chart.
func pastWindow(age time.Duration) time.Duration {
	for _, window := range []time.Duration{2 * time.Minute, 4 * time.Minute, 8 * time.Minute, 20 * time.Minute, 40 * time.Minute} {
		if age <= window {
			return window
		}
	}
	return time.Hour
}

// newChart returns a chart whose time axis runs from -past to +future, relative to now, and whose value axis covers peak. The
// ticks on the value axis are round numbers in terms of unit, which is 1000 for counts and 1024 for bytes.
func newChart(label string, past, future time.Duration, peak, unit float64, format func(float64) string) *chart {
	c := &chart{Label: label, past: past, future: future}
	c.top = max(peak*1.1, 4)
	for v, step := 0.0, roundStep(c.top/5, unit); v <= c.top; v += step {
		c.YTicks = append(c.YTicks, axisTick{At: fmt.Sprintf("%.2f%%", c.y(v)), Text: format(v)})
	}
	interval := past / 4
	for (past+future)/interval > 6 {
		interval *= 2
	}
	for t := -past / interval * interval; t <= future; t += interval {
		text := "now"
		if t < 0 {
			text = "−" + human.Duration(-t)
		} else if t > 0 {
			text = "+" + human.Duration(t)
		}
		c.XTicks = append(c.XTicks, axisTick{fmt.Sprintf("%.2f%%", c.x(t)), text, t/interval%2 == 0})
	}
	return c
}

// roundStep returns the smallest round number that is at least v. A round number is 1, 2, 5, ... or 500 times a power of unit.
func roundStep(v, unit float64) float64 {
	for scale := 1.0; ; scale *= unit {
		for _, n := range []float64{1, 2, 5, 10, 20, 25, 50, 100, 200, 250, 500} {
			if n*scale >= v {
				return n * scale
			}
		}
	}
}

func (c *chart) x(t time.Duration) float64 { return 100 * float64(t+c.past) / float64(c.past+c.future) }
func (c *chart) y(v float64) float64       { return 100 - 100*min(v/c.top, 1) }

func (c *chart) format(points []point) string {
	var b strings.Builder
	for _, p := range points {
		fmt.Fprintf(&b, "%.2f,%.1f ", c.x(max(p.at, -c.past)), c.y(p.value))
	}
	return b.String()
}

// add adds a line to the chart. If floor is not empty, the area between line and floor is filled. The points of floor must run
// from right to left, so that line and floor together form the area's outline.
func (c *chart) add(name, class string, line, floor []point) {
	s := series{Name: name, Class: class, Line: c.format(line)}
	if len(floor) > 0 {
		s.Area = s.Line + c.format(floor)
	}
	c.Series = append(c.Series, s)
}

// maxStacked is the number of colors in a rateChart. Further nodes share the last color.
const maxStacked = 6

// burstSamples is the number of highest samples that rateChart may treat as a short burst, and cut off at the top of the chart.
const burstSamples = 3

// rateChart draws the rates of the nodes as stacked areas, with one color per node. A gap in a node's history therefore shows as
// a missing color, and is not mistaken for a drop in traffic. The result is nil with fewer than two samples.
func rateChart(label string, nodes []admin.NodeRates, ratesOf func(*admin.NodeRates) []float32) *chart {
	length := 0
	for i := range nodes {
		length = max(length, len(ratesOf(&nodes[i])))
	}
	if length < 2 {
		return nil
	}
	// Each color is one layer of the stack. sums[layer][i] is the total rate of all layers below that layer, i samples ago.
	layers := min(len(nodes), maxStacked)
	sums := make([][]float64, layers+1)
	for layer := range sums {
		sums[layer] = make([]float64, length)
	}
	for n := range nodes {
		rates := ratesOf(&nodes[n])
		for i := range rates {
			for layer := min(n, layers-1) + 1; layer <= layers; layer++ {
				sums[layer][i] += float64(rates[len(rates)-1-i])
			}
		}
	}
	// Keep a short burst from flattening the chart. If the peak is over four times the highest total outside the burst, fit the
	// scale to that total and cut off the peak.
	totals := slices.Sorted(slices.Values(sums[layers]))
	peak, note := totals[length-1], ""
	if usual := totals[max(length-1-burstSamples, 0)]; length > 2*burstSamples && usual > 0 && peak > 4*usual {
		peak, note = 1.25*usual, "A burst of "+rate(peak)+"/s exceeds the scale."
	}
	c := newChart(label, pastWindow(time.Duration(length-1)*admin.RateInterval), 0, peak, 1000, human.Rate)
	c.Note = note
	for layer := range layers {
		var line, floor []point
		for i := range length {
			oldest := length - 1 - i
			line = append(line, point{-time.Duration(oldest) * admin.RateInterval, sums[layer+1][oldest]})
			floor = append(floor, point{-time.Duration(i) * admin.RateInterval, sums[layer][i]})
		}
		name := nodes[layer].Node
		if layer == layers-1 && len(nodes) > layers {
			name = human.Plural(len(nodes)-layer, "other")
		}
		if slices.Equal(sums[layer], sums[layer+1]) && layer > 0 {
			line, floor = nil, nil // This layer is all zeros, so its line would only hide the line of the layer below.
		}
		c.add(name, fmt.Sprint("color", layer), line, floor)
	}
	return c
}

// backlogChart draws a backlog with its limit and forecast. The unit is messages or bytes, depending on which limit is nearer.
// The last sample must be the current size.
func backlogChart(s *admin.Subscription, samples []admin.BacklogSample) *chart {
	var forecast admin.Forecast
	if s.Forecast != nil {
		forecast = *s.Forecast
	}
	limitName, limit, growth := "max-messages", float64(s.Limits.MaxMessages), forecast.In.Messages-forecast.Out.Messages
	valueOf := func(a admin.Amount) float64 { return float64(a.Messages) }
	unit, format := 1000.0, func(v float64) string { return human.Count(int64(v)) }
	if usesBytes(s, forecast.Limit) {
		limitName, limit, growth = "max-bytes", float64(s.Limits.MaxBytes), forecast.In.Bytes-forecast.Out.Bytes
		valueOf, unit, format = func(a admin.Amount) float64 { return float64(a.Bytes) }, 1024, size
	}
	if (forecast.Limit == "" && limit > 0) || s.Overflowing != nil {
		growth = min(growth, 0) // Do not forecast growth if the subscriber keeps up, or if a limit keeps new messages out.
	}

	var line []point
	now, peak := samples[len(samples)-1], 0.0
	for _, x := range samples {
		line = append(line, point{x.Time.Sub(now.Time), valueOf(x.Amount)})
		peak = max(peak, valueOf(x.Amount))
	}
	past := pastWindow(-line[0].at)
	future, current := past/4, valueOf(now.Amount)
	if remaining := parseDuration(forecast.TimeToLimit); forecast.Limit == limitName && remaining <= 4*past {
		future = (remaining + past/20).Truncate(past/4) + past/4
	}
	projection := project(current, growth, limit, future)
	peak = max(peak, projection[len(projection)-1].value)

	// Do not draw the limit if the backlog and its forecast stay below 1/20 of the limit, because at that scale the backlog would
	// be a flat line. A backlog that is always empty is drawn with its limit.
	showLimit := limit > 0 && (peak == 0 || peak >= limit/20)
	if showLimit {
		peak = max(peak, limit)
	}
	c := newChart("Backlog of "+s.Name, past, future, peak, unit, format)
	c.add("Backlog", "color0", line, []point{{0, 0}, {line[0].at, 0}})
	if s.Forecast != nil {
		c.add("Forecast", "color0 forecast", projection, nil)
	}
	if showLimit {
		c.add(limitName+" "+format(limit), "limit", []point{{-past, limit}, {future, limit}}, nil)
	} else if limit > 0 {
		c.add(limitName+" "+format(limit)+", far above", "limit", nil, nil)
	}
	return c
}

// usesBytes reports whether to chart a backlog in bytes, because max-bytes or the disk is the nearer limit. If the forecast says
// which limit comes next, that takes precedence over the current usage.
func usesBytes(s *admin.Subscription, next string) bool {
	l := s.Limits
	switch {
	case next == model.CauseDisk.String():
		return true
	case l.MaxBytes == 0, next == model.CauseMaxMessages.String():
		return false
	case l.MaxMessages == 0, next == model.CauseMaxBytes.String():
		return true
	}
	return float64(s.Bytes)/float64(l.MaxBytes) > float64(s.Messages)/float64(l.MaxMessages)
}

// project returns the forecast line of a backlog that changes by growth per second. The line levels off at zero or at limit. A
// limit of 0 means no limit.
func project(current, growth, limit float64, future time.Duration) []point {
	end := max(current+growth*future.Seconds(), 0)
	if limit > 0 {
		end = min(end, max(limit, current))
	}
	line := []point{{0, current}}
	if growth != 0 {
		line = append(line, point{time.Duration((end - current) / growth * float64(time.Second)), end})
	}
	return append(line, point{future, end})
}
