package monitor

import (
	"cmp"
	"fmt"
	"maps"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/output"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/human"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// lines renders the screen of the top command, within width columns and height rows.
func (t *top) lines(width, height int, now time.Time) []string {
	t.mu.Lock()
	defer t.mu.Unlock()
	var out []string
	if t.showsTraffic {
		out = t.errorLines()
		if t.traffic != nil {
			out = append(out, t.traffic.lines(width, height-len(out))...)
		}
	} else {
		out = t.overviewLines(width, height, now)
	}
	out = out[:min(len(out), height)]
	for i := range out {
		out[i] = output.Truncate(human.Escape(out[i]), width)
	}
	return out
}

// overviewLines renders the cluster, the subscriptions and the links. The caller holds t.mu.
func (t *top) overviewLines(width, height int, now time.Time) (out []string) {
	if t.cluster != nil {
		c := t.cluster
		out = append(out, fmt.Sprintf("%s  cluster %s: %s, seen from node %s", now.Format(time.TimeOnly), c.ID, c.Health, c.Node))
		out = append(out, conditionLines(width, c.Conditions)...)
	}
	out = append(out, t.errorLines()...)
	if t.cluster != nil {
		out = append(append(out, ""), nodeLines(width, t.cluster.Nodes, t.links)...)
		out = append(append(out, ""), groupLines(width, t.cluster.Groups)...)
	}
	// The tables of subscriptions and links each need a blank line and a heading. Subscriptions may use two thirds of the
	// remaining rows, and more if there are few links.
	left := max(height-len(out)-4, 0)
	subs := subscriptionLines(width, max(left*2/3, left-len(t.links)), t.subscriptions)
	left -= len(subs) - 1
	out = append(append(out, ""), subs...)
	return append(append(out, ""), linkLines(width, left, t.links)...)
}

// maxConditions limits the conditions that top shows, to leave room for the tables.
const maxConditions = 3

// conditionLines renders up to maxConditions conditions. Long lines are wrapped, not truncated, because the remedy comes last.
func conditionLines(width int, conditions []admin.Condition) (out []string) {
	for i, c := range conditions {
		if i == maxConditions {
			return append(out, fmt.Sprintf("and %d more; see `posthouse cluster status`", len(conditions)-i))
		}
		out = append(out, wrapWords(human.Escape(c.Line()), width)...)
	}
	return out
}

// unbreakable matches a word. The name of a shard, such as "shard 2", counts as one word. So does a quoted argument of a
// suggested command (see model.HintArgument), because a line that began between the quotes would be dangerous to paste.
var unbreakable = regexp.MustCompile("'[^'`]*'\\S*|" + `(?:shard \d|\S)+`)

// wrapWords breaks text into lines of at most width columns, and indents all lines but the first. Words are never split.
func wrapWords(text string, width int) (lines []string) {
	for _, word := range unbreakable.FindAllString(text, -1) {
		last := len(lines) - 1
		switch {
		case last < 0:
			lines = append(lines, word)
		case output.TextWidth(lines[last]+" "+word) > width:
			lines = append(lines, "  "+word)
		default:
			lines[last] += " " + word
		}
	}
	return lines
}

// errorLines returns one line for each part of the screen whose last poll has failed.
func (t *top) errorLines() (out []string) {
	for part, text := range t.errors {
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
	at := map[string]traffic{}
	for i := range links {
		node := links[i].Connection[:max(strings.LastIndexByte(links[i].Connection, '/'), 0)]
		x := at[node]
		x.links++
		if links[i].Role == admin.Publisher {
			x.in += linkRate(&links[i])
		} else {
			x.out += linkRate(&links[i])
		}
		at[node] = x
	}
	t := output.FittedTable{{Name: "NODE", MinWidth: 8, Distinct: true}, {Name: "ROUTER"}, {Name: "REPLICAS"},
		{Name: "LEADS", Right: true}, {Name: "DISK"}, {Name: "FREE", Right: true},
		{Name: "LINKS", Right: true}, {Name: "IN/S", Right: true}, {Name: "OUT/S", Right: true}}
	rows := make([][]string, len(nodes))
	for i, n := range nodes {
		x := at[n.Name]
		replicas := output.UpDown(n.Live)
		if n.State == admin.MemberRefused {
			replicas = string(n.State)
		}
		count, in, out := "-", "-", "-" // The links of an unreachable node are unknown.
		if n.Connected {
			count, in, out = human.Count(x.links), human.Rate(x.in), human.Rate(x.out)
		}
		rows[i] = []string{n.Name, output.UpDown(n.Connected), replicas, strconv.Itoa(n.LeaderCount), n.Disk, output.DiskFree(n),
			count, in, out}
	}
	return t.Lines(width, rows)
}

// groupLines describes the Raft groups' leaders, the replicas that are down, and the largest lag. To save space, one sentence
// covers all groups that have the same leader, or the same number of replicas down.
func groupLines(width int, groups []admin.Group) (out []string) {
	var leaderless []string
	byLeader, byReplicasDown := map[string][]string{}, map[int][]string{}
	largestLag, lagText := uint64(0), "none"
	for _, g := range groups {
		if g.Leader == "" {
			leaderless = append(leaderless, g.Name)
		} else {
			byLeader[g.Leader] = append(byLeader[g.Leader], g.Name)
		}
		down := 0
		for _, r := range g.Replicas {
			if !r.Live || r.Problem != "" {
				down++
			} else if r.Lag > largestLag {
				largestLag = r.Lag
				lagText = fmt.Sprintf("%s in %s, on node %s", human.Count(r.Lag), g.Name, r.Node)
			}
		}
		if down > 0 {
			byReplicasDown[down] = append(byReplicasDown[down], g.Name)
		}
	}
	var leaders []string
	for _, node := range slices.Sorted(maps.Keys(byLeader)) {
		leaders = append(leaders, node+" leads "+strings.Join(byLeader[node], ", "))
	}
	out = wrapWords(strings.Join(leaders, "; "), width)
	for _, down := range slices.Sorted(maps.Keys(byReplicasDown)) {
		out = append(out, wrapWords(replicasDownText(byReplicasDown[down], down), width)...)
	}
	if len(leaderless) > 0 {
		out = append(out, wrapWords("NO LEADER: "+strings.Join(leaderless, ", "), width)...)
	}
	return append(out, "largest replica lag, in log entries: "+lagText)
}

// replicasDownText returns a sentence such as "meta, shard 1 and shard 2 each have 1 replica down".
func replicasDownText(groups []string, down int) string {
	last, replicas := len(groups)-1, human.Plural(down, "replica")
	if last == 0 {
		return fmt.Sprintf("%s has %s down", groups[0], replicas)
	}
	return fmt.Sprintf("%s and %s each have %s down", strings.Join(groups[:last], ", "), groups[last], replicas)
}

// subscriptionLines renders a heading and at most height lines of subscriptions and queues. There is no room for a column of
// owners, so an owner is shown only where the name alone is ambiguous.
func subscriptionLines(width, height int, subs []admin.Subscription) []string {
	usesOfName := map[string]int{}
	for i := range subs {
		usesOfName[subs[i].Name]++
	}
	t := output.FittedTable{{Name: "SUBSCRIPTION", MinWidth: 12, Distinct: true}, {Name: "ADDRESS", MinWidth: 7},
		{Name: "BACKLOG", Right: true}, {Name: "USED", Right: true}, {Name: "REACHED", Right: true},
		{Name: "DROPPED", Right: true}, {Name: "STATUS", MinWidth: 13}}
	rows := make([][]string, min(len(subs), height))
	for i := range rows {
		s := &subs[i]
		name, address := s.Name, s.Address
		if s.Queue || s.Bound {
			address = "(queue)"
		} else if usesOfName[name] > 1 {
			name += " (" + s.Owner + ")"
		}
		reached := ""
		if output.IsAtRisk(s) {
			reached = roughTimeToLimit(s)
		}
		rows[i] = []string{name, address, human.Count(s.Messages), output.UsedText(s), reached,
			human.Count(s.Dropped), output.StatusText(s)}
	}
	return t.FirstLines(width, height, rows)
}

// roughTimeToLimit keeps only the largest unit, as in "in 13m", so that the table fits 80 columns.
func roughTimeToLimit(s *admin.Subscription) string {
	words := strings.Fields(output.TimeToLimitText(s))
	return strings.Join(words[:min(len(words), 2)], " ")
}

// linkLines renders a heading and at most height lines of links.
func linkLines(width, height int, links []ratedLink) []string {
	t := output.FittedTable{{Name: "CONN", MinWidth: 7, Distinct: true}, {Name: "ROLE"}, {Name: "ADDRESS", MinWidth: 10, Distinct: true},
		{Name: "CREDIT", Right: true}, {Name: "WAITING", Right: true},
		{Name: "MSG/S", Right: true}, {Name: "STALLED", MinWidth: 9}}
	rows := make([][]string, min(len(links), height))
	for i := range rows {
		l := &links[i]
		stalled := ""
		if l.Stalled != nil {
			stalled = output.Ago(l.Stalled.Since) + ": " + l.Stalled.Reason
		}
		rows[i] = []string{l.Connection, l.Role, cmp.Or(l.Address, "-"), human.Count(uint64(l.Credit)), human.Count(l.Waiting + l.Queued),
			human.Rate(linkRate(l)), stalled}
	}
	return t.FirstLines(width, height, rows)
}
