package console

import (
	"cmp"
	"fmt"
	"maps"
	"math"
	"slices"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/human"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// topology is the data of network.html, which draws the routers and their connections. newTopology builds the graph from the
// API's responses, and arrange computes the positions.
type topology struct {
	Routers    []*vertex // interior routers by name, and then edge routers
	Links      []*connector
	Between    int // the number of Links between interior routers
	Duplicates map[string][]string

	ViewBox string
	Width   int // the drawing's natural width, in pixels
}

// vertex is a router in the drawing.
type vertex struct {
	Name, Kind string // Kind is "member", "router" or "edge"
	Down       bool
	Rates      *admin.NodeRates // nil if unknown
	In, Out    float32
	Edges      []string
	X, Y       float64
}

// connector is a connection between two routers.
type connector struct {
	A, B        *vertex
	Cost        uint32 // 0 for the uplink of an edge router
	AToB, BToA  admin.Rate
	X, Y, Width float64 // the position of the label, and the width of the line
	Labeled     bool    // there is room for the label; the table below the drawing has all rates
}

const (
	maxEdges  = 4 // maximum boxes for edge routers that are drawn per interior router
	maxLabels = 40
)

func loadNetwork(r *request) (any, error) {
	var network admin.Network
	var rates admin.NetworkRates
	var err, ratesErr error
	concurrently(func() { network, err = r.api.Network(r.ctx) }, func() { rates, ratesErr = r.api.Rates(r.ctx) })
	if err := cmp.Or(err, ratesErr); err != nil {
		return nil, err
	}
	t := newTopology(&network, &rates, r.Cluster.Nodes)
	t.arrange()
	return t, nil
}

func newTopology(network *admin.Network, rates *admin.NetworkRates, members []admin.Member) *topology {
	t := &topology{Duplicates: network.DuplicateEdges}
	byName := map[string]*vertex{}
	for _, n := range network.Nodes {
		byName[n.Name] = &vertex{Name: n.Name, Kind: "router", Down: len(n.Path) == 0 && n.Name != network.Node, Edges: n.Edges}
	}
	for _, m := range members {
		byName[m.Name] = cmp.Or(byName[m.Name], &vertex{Name: m.Name, Down: true})
		byName[m.Name].Kind = "member"
	}
	for i, n := range rates.Nodes {
		if v := byName[n.Node]; v != nil {
			v.Rates, v.In, v.Out = &rates.Nodes[i], latest(n.In), latest(n.Out)
		}
	}
	for _, name := range slices.Sorted(maps.Keys(byName)) {
		t.Routers = append(t.Routers, byName[name])
	}
	for _, n := range network.Nodes {
		for _, name := range slices.Sorted(maps.Keys(n.Neighbors)) {
			// Draw each connection once, and only between reachable routers. An unreachable router still lists the neighbors of
			// its last announcement, which may be out of date.
			if a, b := byName[n.Name], byName[name]; b != nil && a.Name < b.Name && !a.Down && !b.Down {
				t.Links = append(t.Links, &connector{A: a, B: b, Cost: n.Neighbors[name], AToB: a.rateTo(b), BToA: b.rateTo(a)})
			}
		}
	}
	for _, parent := range t.Routers {
		for i, name := range parent.Edges[:min(len(parent.Edges), maxEdges)] {
			edge := &vertex{Name: name, Kind: "edge", Down: parent.Down}
			if i == maxEdges-1 && len(parent.Edges) > maxEdges {
				edge.Name = human.Count(len(parent.Edges)-i) + " more edges"
			}
			t.Routers, t.Links = append(t.Routers, edge), append(t.Links, &connector{A: parent, B: edge})
		}
	}
	return t
}

func (v *vertex) rateTo(neighbor *vertex) admin.Rate {
	if v.Rates == nil {
		return admin.Rate{}
	}
	return v.Rates.To[neighbor.Name]
}

// Width returns the width of the router's box.
func (v *vertex) Width() float64 {
	if v.Kind == "edge" {
		return 128
	}
	return 172
}

// Height returns the height of the router's box.
func (v *vertex) Height() float64 {
	if v.Kind == "edge" {
		return 30
	}
	return 72
}

// Label returns the router's name, shortened to fit the box. The end of the name is kept, because the names in a fleet usually
// differ at the end.
func (v *vertex) Label() string {
	const length = 16
	if r := []rune(v.Name); len(r) > length {
		return "…" + string(r[len(r)-length+1:])
	}
	return v.Name
}

// ArrowTo returns the arrow that points from v towards another router in the drawing.
func (v *vertex) ArrowTo(other *vertex) string {
	eighths := int(math.Round(math.Atan2(other.Y-v.Y, other.X-v.X) / (math.Pi / 4)))
	return string([]rune("→↘↓↙←↖↑↗")[(eighths+8)%8]) + "\ufe0e" // U+FE0E selects the text glyph, not the emoji
}

// Lengths in the drawing, in pixels.
const (
	connectorLength = 380
	uplinkLength    = 220
	labelWidth      = 96
	labelHeight     = 40
	marginX         = 100
	marginY         = 60
)

// arrange places the routers so that distances on the page approximate distances in the network (stress majorization; Gansner,
// Koren and North, 2004). The layout starts from a circle and uses no randomness, so a reload does not move the routers.
func (t *topology) arrange() {
	distance := t.distances()
	n := len(t.Routers)
	for i, v := range t.Routers {
		sin, cos := math.Sincos(2 * math.Pi * float64(i) / float64(n))
		v.X = sin * connectorLength
		v.Y = -cos * connectorLength
	}
	for range min(400, 5_000_000/max(n*n, 1)+1) {
		// Move all routers at once, to preserve symmetry. Move each router only halfway to its target, to prevent oscillation.
		next := make([]struct{ x, y, weight float64 }, n)
		for i, v := range t.Routers {
			for j, other := range t.Routers {
				if j != i {
					dx, dy, want := v.X-other.X, v.Y-other.Y, distance[i][j]
					scale, weight := want/max(math.Hypot(dx, dy), 1), 1/(want*want)
					next[i].x += weight * (other.X + dx*scale)
					next[i].y += weight * (other.Y + dy*scale)
					next[i].weight += weight
				}
			}
		}
		for i, v := range t.Routers {
			if p := next[i]; p.weight > 0 {
				v.X = (v.X + p.x/p.weight) / 2
				v.Y = (v.Y + p.y/p.weight) / 2
			}
		}
	}
	left, top, right, bottom := math.Inf(1), math.Inf(1), math.Inf(-1), math.Inf(-1)
	for _, v := range t.Routers {
		v.X, v.Y = math.Round(v.X*1.2), math.Round(v.Y*.8) // Stretch the drawing horizontally, because boxes and screens are wide.
		left, top, right, bottom = min(left, v.X), min(top, v.Y), max(right, v.X), max(bottom, v.Y)
	}
	t.Width = int(right - left + 2*marginX)
	t.ViewBox = fmt.Sprintf("%.0f %.0f %d %.0f", left-marginX, top-marginY, t.Width, bottom-top+2*marginY)
	for _, l := range t.Links {
		l.X = (l.A.X + l.B.X) / 2
		l.Y = (l.A.Y + l.B.Y) / 2
		l.Width = math.Round(max(math.Log10(1+l.AToB.Bytes+l.BToA.Bytes)-1.5, 1))
		if l.Cost > 0 {
			t.Between++
		}
	}
	for i, l := range t.Links {
		covers := func(x, y, width, height float64) bool {
			return math.Abs(l.X-x) < (labelWidth+width)/2 && math.Abs(l.Y-y) < (labelHeight+height)/2
		}
		l.Labeled = l.Cost > 0 && t.Between <= maxLabels &&
			!slices.ContainsFunc(t.Routers, func(v *vertex) bool { return covers(v.X, v.Y, v.Width(), v.Height()) }) &&
			!slices.ContainsFunc(t.Links[:i], func(o *connector) bool { return o.Labeled && covers(o.X, o.Y, labelWidth, labelHeight) })
	}
}

// distances returns the ideal distance in pixels between each pair of routers, indexed like t.Routers. The ideal distance is the
// length of the shortest path.
func (t *topology) distances() [][]float64 {
	type arc struct {
		to     int
		length float64
	}
	index, arcs := map[*vertex]int{}, make([][]arc, len(t.Routers))
	for i, v := range t.Routers {
		index[v] = i
	}
	for _, l := range t.Links {
		a, b, length := index[l.A], index[l.B], float64(connectorLength)
		if l.B.Kind == "edge" {
			length = uplinkLength
		}
		arcs[a], arcs[b] = append(arcs[a], arc{b, length}), append(arcs[b], arc{a, length})
	}
	all := make([][]float64, len(t.Routers))
	for from := range all {
		d := make([]float64, len(all))
		// Breadth-first search finds the path with the fewest hops. That is also the shortest path, because all arcs between
		// interior routers are equally long, and no path leads through an edge router.
		for queue := []int{from}; len(queue) > 0; queue = queue[1:] {
			for _, a := range arcs[queue[0]] {
				if a.to != from && d[a.to] == 0 {
					d[a.to], queue = d[queue[0]]+a.length, append(queue, a.to)
				}
			}
		}
		for to := range d {
			d[to] = cmp.Or(d[to], connectorLength*1.2) // A router without a path gets a fixed distance.
		}
		all[from] = d
	}
	return all
}
