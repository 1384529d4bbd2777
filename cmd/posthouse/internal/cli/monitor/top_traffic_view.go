package monitor

import (
	"cmp"
	"fmt"
	"time"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/output"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/human"
)

// lines renders top --traffic. The table of nodes comes first and is never shortened. The tables of neighbors and addresses share
// the remaining rows.
func (r *networkRates) lines(width, height int) []string {
	out := []string{fmt.Sprintf("%s  network %s, seen from node %s; rates per second", r.Time.Local().Format(time.TimeOnly), r.ID, r.Node), ""}
	out = append(out, r.nodeLines(width)...)
	left := max(height-len(out)-4, 0) // those two tables each need a blank line and a heading
	busy := 0
	for busy < len(r.Addresses) && r.Addresses[busy].In+r.Addresses[busy].Out > 0 {
		busy++
	}
	between := betweenLines(width, max(left/2, left-busy), r.Between)
	left -= len(between) - 1
	out = append(append(out, ""), between...)
	return append(append(out, ""), addressLines(width, left, r.Addresses[:busy])...)
}

func (r *networkRates) nodeLines(width int) []string {
	t := output.FittedTable{{Name: "NODE", MinWidth: 8, Distinct: true}, {Name: "CONNECTIONS", Right: true},
		{Name: "LINKS", Right: true}, {Name: "MSG IN", Right: true}, {Name: "MSG OUT", Right: true},
		{Name: "BYTES IN", Right: true}, {Name: "BYTES OUT", Right: true}}
	var rows [][]string
	for _, n := range r.Nodes {
		row := []string{n.Node, human.Count(n.Connections), human.Count(n.Links), "", "", "", ""}
		if n.In != nil {
			row[3], row[4] = human.Rate(n.In.Messages), human.Rate(n.Out.Messages)
			row[5], row[6] = byteRate(n.In.Bytes), byteRate(n.Out.Bytes)
		}
		rows = append(rows, row)
	}
	for _, u := range r.Unreachable {
		rows = append(rows, []string{u.Node, "down", "", "", "", "", ""})
	}
	return t.Lines(width, rows)
}

// betweenLines renders a heading and at most height lines of traffic between neighbors.
func betweenLines(width, height int, all []betweenRates) []string {
	t := output.FittedTable{{Name: "FROM", MinWidth: 8, Distinct: true}, {Name: "TO", MinWidth: 8, Distinct: true},
		{Name: "MSG", Right: true}, {Name: "BYTES", Right: true}}
	var rows [][]string
	for i := range min(len(all), height) {
		rows = append(rows, []string{all[i].From, all[i].To, human.Rate(all[i].Messages), byteRate(all[i].Bytes)})
	}
	return t.FirstLines(width, height, rows)
}

// addressLines renders a heading and at most height lines of traffic by address.
func addressLines(width, height int, all []addressRates) []string {
	t := output.FittedTable{{Name: "ADDRESS", MinWidth: 10, Distinct: true}, {Name: "PUBLISHERS", Right: true},
		{Name: "SUBSCRIBERS", Right: true}, {Name: "MSG IN", Right: true}, {Name: "MSG OUT", Right: true}}
	var rows [][]string
	for _, a := range all[:min(len(all), height)] {
		rows = append(rows, []string{cmp.Or(a.Address, "(any)"), human.Count(a.Publishers), human.Count(a.Subscribers),
			human.Rate(a.In), human.Rate(a.Out)})
	}
	return t.FirstLines(width, height, rows)
}
