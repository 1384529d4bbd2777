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

// topology is the data of network.html.
type topology struct {
	Routers    []*vertex // interior routers by name, and then edge routers
	Links      []*connector
	Between    int // the number of Links between interior routers
	Duplicates map[string][]string

	ViewBox string
	Width   int  // of the drawing at its natural size, in pixels
	Labels  bool // there is room for the rates in the drawing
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
	X, Y, Width float64 // the position of its label, and the width of its line
}

// maxEdges bounds the edge routers that are drawn at one interior router.
const maxEdges = 4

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
			// The neighbors of an unreachable router are those of its last announcement.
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

// Label returns the name, shortened to fit the router's box.
func (v *vertex) Label() string { return shorten(v.Name, 16) }

// ShortLabel returns the name, shortened to fit the label of a connection.
func (v *vertex) ShortLabel() string { return shorten(v.Name, 8) }

// shorten keeps the end of a long name, where the names of a fleet usually differ.
func shorten(name string, length int) string {
	if r := []rune(name); len(r) > length {
		return "…" + string(r[len(r)-length+1:])
	}
	return name
}

// Lengths in the drawing, in pixels.
const (
	connectorLength = 340
	uplinkLength    = 180
	marginX         = 100
	marginY         = 60
)

// arrange places the routers so that their distances on the page approximate those in the network (stress majorization;
// Gansner, Koren and North, 2004). It starts from a circle and uses no randomness, so a reload moves nothing.
func (t *topology) arrange() {
	distance := t.distances()
	for i, v := range t.Routers {
		sin, cos := math.Sincos(2 * math.Pi * float64(i) / float64(len(t.Routers)))
		v.X, v.Y = sin*connectorLength, -cos*connectorLength
	}
	n := len(t.Routers)
	for range min(200, 5_000_000/max(n*n, 1)+1) {
		for i, v := range t.Routers {
			var x, y, weights float64
			for j, other := range t.Routers {
				if j != i {
					dx, dy, want := v.X-other.X, v.Y-other.Y, distance[i][j]
					scale, weight := want/max(math.Hypot(dx, dy), 1), 1/(want*want)
					x, y, weights = x+weight*(other.X+dx*scale), y+weight*(other.Y+dy*scale), weights+weight
				}
			}
			if weights > 0 {
				v.X, v.Y = x/weights, y/weights
			}
		}
	}
	left, top, right, bottom := math.Inf(1), math.Inf(1), math.Inf(-1), math.Inf(-1)
	for _, v := range t.Routers {
		v.X, v.Y = math.Round(v.X*1.2), math.Round(v.Y*.8) // boxes and screens are wide
		left, top, right, bottom = min(left, v.X), min(top, v.Y), max(right, v.X), max(bottom, v.Y)
	}
	t.Width = int(right - left + 2*marginX)
	t.ViewBox = fmt.Sprintf("%.0f %.0f %d %.0f", left-marginX, top-marginY, t.Width, bottom-top+2*marginY)
	for _, l := range t.Links {
		// Off center, so that the labels of two crossing lines do not cover each other.
		l.X, l.Y = l.A.X+(l.B.X-l.A.X)*.45, l.A.Y+(l.B.Y-l.A.Y)*.45
		l.Width = math.Round(10*(1.5+math.Log10(1+l.AToB.Messages+l.BToA.Messages))) / 10
		if l.Cost > 0 {
			t.Between++
		}
	}
	t.Labels = t.Between <= 20
}

// distances returns the ideal distance between each pair of routers, by their indexes: the length of the shortest path.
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
		farthest := float64(connectorLength)
		for queue := []int{from}; len(queue) > 0; queue = queue[1:] { // breadth first is exact, because edges are leaves
			for _, a := range arcs[queue[0]] {
				if a.to != from && d[a.to] == 0 {
					d[a.to], queue = d[queue[0]]+a.length, append(queue, a.to)
					farthest = max(farthest, d[a.to])
				}
			}
		}
		for to := range d {
			d[to] = cmp.Or(d[to], farthest) // there is no path
		}
		all[from] = d
	}
	return all
}
