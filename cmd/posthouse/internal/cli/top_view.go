package cli

import (
	"fmt"
	"slices"
	"strconv"
	"strings"
	"time"
	"unicode/utf8"

	"github.com/posthouse/posthouse/cmd/posthouse/config"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// What top takes for the size of what is no terminal.
const (
	standardWidth  = 80
	standardHeight = 50
)

// lines is the picture, no wider and no higher than that.
func (t *top) lines(width, height int, now time.Time) []string {
	t.mu.Lock()
	defer t.mu.Unlock()
	var out []string
	if t.cluster != nil {
		out = append(out, fmt.Sprintf("%s  cluster %s, seen from node %s", now.Format(time.TimeOnly), t.cluster.ID, t.cluster.Node))
	}
	out = append(out, t.troubles()...)
	if t.cluster != nil {
		out = append(append(out, ""), nodeLines(width, t.cluster.Nodes, t.links)...)
		out = append(append(out, ""), groupLines(width, t.cluster.Groups)...)
	}
	// Two blank lines, two headings; subscriptions get what links leave, but two thirds at least.
	left := max(height-len(out)-4, 0)
	subs := min(len(t.subscriptions), max(left*2/3, left-len(t.links)))
	out = append(append(out, ""), subscriptionLines(width, t.subscriptions[:subs])...)
	out = append(append(out, ""), linkLines(width, t.links[:min(len(t.links), left-subs)])...)
	out = out[:min(len(out), height)]
	for i := range out {
		out[i] = cut(printable(out[i]), width)
	}
	return out
}

// troubles says what could not be had.
func (t *top) troubles() (out []string) {
	for part, text := range t.trouble {
		out = append(out, part+": "+text)
	}
	slices.Sort(out)
	return out
}

func nodeLines(width int, nodes []admin.Member, links []ratedLink) []string {
	type traffic struct {
		links   int
		in, out float64
	}
	at := map[string]*traffic{}
	for i := range links {
		node := links[i].Connection[:max(strings.LastIndexByte(links[i].Connection, '/'), 0)]
		if at[node] == nil {
			at[node] = &traffic{}
		}
		at[node].links++
		if links[i].Role == admin.Publisher {
			at[node].in += speed(&links[i])
		} else {
			at[node].out += speed(&links[i])
		}
	}
	t := fitted{{name: "NODE", least: 8}, {name: "ROUTER"}, {name: "REPLICAS"}, {name: "LEADS", right: true}, {name: "DISK"}, {name: "FREE", right: true},
		{name: "LINKS", right: true}, {name: "IN/S", right: true}, {name: "OUT/S", right: true}}
	rows := make([][]string, len(nodes))
	for i, n := range nodes {
		x := at[n.Name]
		if x == nil {
			x = &traffic{}
		}
		free := ""
		if n.FreeDisk > 0 {
			free = config.FormatSize(n.FreeDisk)
		}
		rows[i] = []string{n.Name, upDown(n.Connected), upDown(n.Live), strconv.Itoa(n.LeaderCount), n.Disk, free, thousands(x.links), perSecond(x.in), perSecond(x.out)}
	}
	return t.lines(width, rows)
}

// groupLines has several groups in a line: there are many, and little to say of one that is well.
func groupLines(width int, groups []admin.Group) []string {
	cells, widest := make([]string, len(groups)), 0
	for i, g := range groups {
		leader, lag, down := g.Leader, uint64(0), 0
		if leader == "" {
			leader = "NO LEADER"
		}
		for _, r := range g.Replicas {
			if !r.Live {
				down++
				continue
			}
			lag = max(lag, r.Lag)
		}
		cells[i] = g.Name + " " + leader
		if lag > 0 {
			cells[i] += fmt.Sprintf(" -%s", thousands(lag))
		}
		if down > 0 {
			cells[i] += fmt.Sprintf(" %d down", down)
		}
		widest = max(widest, utf8.RuneCountInString(cells[i]))
	}
	out := []string{"SHARDS: leader, entries that a replica is behind, replicas that are down"}
	for line := range slices.Chunk(cells, max((width+2)/(widest+2), 1)) {
		for i := range line[:len(line)-1] {
			line[i] = pad(line[i], widest, false)
		}
		out = append(out, strings.Join(line, "  "))
	}
	return out
}

func subscriptionLines(width int, subs []admin.Subscription) []string {
	t := fitted{{name: "SUBSCRIPTION", least: 12}, {name: "ADDRESS", least: 7}, {name: "BACKLOG", right: true}, {name: "USED", right: true}, {name: "LIMIT", right: true},
		{name: "LOST", right: true}, {name: "LINK AT", least: 7}, {name: "WHY", least: 9}}
	rows := make([][]string, len(subs))
	for i := range subs {
		s := &subs[i]
		limit, lost := "", uint64(0)
		if s.Forecast != nil && s.Forecast.Limit != "" {
			limit = reached(s.Forecast)
		}
		if s.LimitDrops != nil {
			lost = s.LimitDrops.Messages
		}
		rows[i] = []string{s.Name, s.Address, thousands(s.Messages), strconv.Itoa(int(used(s)*100)) + "%", limit, thousands(lost), linkAt(s), reasons(s.BlockedReasons)}
	}
	return t.lines(width, rows)
}

func linkLines(width int, links []ratedLink) []string {
	t := fitted{{name: "LINK OF", least: 7}, {name: "ROLE"}, {name: "ADDRESS", least: 10}, {name: "CREDIT", right: true}, {name: "WAITING", right: true},
		{name: "MSG/S", right: true}, {name: "STALLED", least: 9}}
	rows := make([][]string, len(links))
	for i := range links {
		l := &links[i]
		stalled := ""
		if l.Stalled != nil {
			stalled = ago(l.Stalled.Since) + ": " + l.Stalled.Reason
		}
		rows[i] = []string{l.Connection, l.Role, l.Address, thousands(uint64(l.Credit)), thousands(l.Waiting + l.Queued), perSecond(speed(l)), stalled}
	}
	return t.lines(width, rows)
}

// fitted is a table that is cut to a width.
type fitted []column

type column struct {
	name  string
	right bool // numbers
	least int  // it may be cut down to this; 0: it is not cut
}

func (t fitted) lines(width int, rows [][]string) []string {
	widths, sum := make([]int, len(t)), 2*(len(t)-1)
	for i := range t {
		widths[i] = len(t[i].name)
		for _, row := range rows {
			row[i] = printable(row[i])
			widths[i] = max(widths[i], utf8.RuneCountInString(row[i]))
		}
		sum += widths[i]
	}
	for ; sum > width; sum-- {
		widest := -1
		for i := range t {
			if t[i].least > 0 && widths[i] > t[i].least && (widest < 0 || widths[i] > widths[widest]) {
				widest = i
			}
		}
		if widest < 0 {
			break
		}
		widths[widest]--
	}
	heading := make([]string, len(t))
	for i := range t {
		heading[i] = t[i].name
	}
	out := make([]string, 0, len(rows)+1)
	for _, row := range append([][]string{heading}, rows...) {
		for i := range row {
			row[i] = pad(cut(row[i], widths[i]), widths[i], t[i].right)
		}
		out = append(out, strings.TrimRight(strings.Join(row, "  "), " "))
	}
	return out
}

func cut(s string, width int) string {
	if utf8.RuneCountInString(s) <= width {
		return s
	}
	return string([]rune(s)[:max(width-1, 0)]) + "…"
}

func pad(s string, width int, right bool) string {
	space := strings.Repeat(" ", max(width-utf8.RuneCountInString(s), 0))
	if right {
		return space + s
	}
	return s + space
}
