package main

import (
	"bytes"
	"fmt"
	"html"
	"strings"
)

// chartStyle gives the chart its own background, so that it is readable on any page, even where the viewer's color
// scheme differs from the page's.
const chartStyle = `<style>
text { font: 12px -apple-system, "Segoe UI", Helvetica, Arial, sans-serif; fill: #1f2328 }
.title { font-size: 13px; font-weight: 600 } .own { font-weight: 600 } .note { font-size: 11px; fill: #59636e }
.card { fill: #fff; stroke: #d1d9e0 } .posthouse { fill: #0969da } .other { fill: #a5aeb8 }
@media (prefers-color-scheme: dark) {
  text { fill: #f0f6fc } .note { fill: #9198a1 }
  .card { fill: #0d1117; stroke: #3d444d } .posthouse { fill: #4493f8 } .other { fill: #656c76 }
}
</style>`

var chartLabels = map[string]string{
	kindPosthouse: "Posthouse", kindNATSFsync: "NATS, fsync", kindNATS: "NATS, no fsync", kindRabbitMQ: "RabbitMQ",
}

// chart draws a panel of bars for each metric that has a floor, whether Posthouse leads in it or not.
func (r *report) chart() []byte {
	const (
		columns, margin, panelWidth = 2, 20, 420
		labelWidth, barWidth, line  = 105, 220, 19
	)
	var body bytes.Buffer
	text := func(x, y int, class, s string) {
		fmt.Fprintf(&body, "<text x=\"%d\" y=\"%d\" class=%q>%s</text>\n", x, y, class, html.EscapeString(s))
	}
	panels, top, bottom := 0, 0, margin-line
	for _, row := range r.rows {
		for i, f := range row.floors {
			if i > 0 && f.metric.name == row.floors[i-1].metric.name {
				continue
			}
			if panels%columns == 0 {
				top = bottom + line
			}
			x, y := margin+panels%columns*panelWidth, top+12
			panels++
			text(x, y, "title", row.title)
			y += 15
			text(x, y, "note", f.metric.caption)

			systems, largest := row.participants(r.systems), 0.0
			for _, s := range systems {
				m, _ := r.median(row.name, s.name)
				largest = max(largest, f.metric.of(m))
			}
			for _, s := range systems {
				y += line
				label, textClass, barClass := s.name, "", "other"
				if s.name == s.kind {
					label = chartLabels[s.kind]
				}
				if s.kind == kindPosthouse {
					textClass, barClass = "own", "posthouse"
				} else if strings.HasPrefix(row.name, "direct/") {
					label = "core NATS"
				}
				value, width := "failed", 0
				if m, ok := r.median(row.name, s.name); ok && largest > 0 {
					value, width = number(f.metric.of(m)), max(1, int(barWidth*f.metric.of(m)/largest))
				}
				text(x, y, textClass, label)
				fmt.Fprintf(&body, "<rect x=\"%d\" y=\"%d\" width=\"%d\" height=\"13\" rx=\"2\" class=%q/>\n",
					x+labelWidth, y-11, width, barClass)
				text(x+labelWidth+width+6, y, textClass, strings.TrimSpace(value+" "+r.mode(row.name, s.name)))
			}
			bottom = max(bottom, y+4)
		}
	}
	text(margin, bottom+24, "note", r.Setup)
	text(margin, bottom+39, "note", strings.Join(r.Systems, ", ")+". Each panel has its own scale.")
	text(margin, bottom+54, "note", "NATS and RabbitMQ run in several modes. The words after a number name the fastest mode in that panel.")
	width, height := margin+columns*panelWidth, bottom+54+margin
	return fmt.Appendf(nil, `<svg xmlns="http://www.w3.org/2000/svg" width="%d" height="%d" viewBox="0 0 %[1]d %[2]d">
<title>Posthouse compared with NATS and RabbitMQ</title>
%s
<rect x="0.5" y="0.5" width="%d" height="%d" rx="6" class="card"/>
%s</svg>
`, width, height, chartStyle, width-1, height-1, body.Bytes())
}
