package meta

import (
	"slices"
	"sort"
	"strings"

	"github.com/posthouse/posthouse/router/amqp/selector"
	"github.com/posthouse/posthouse/router/common/account"
	"github.com/posthouse/posthouse/router/common/model"
)

// A view is a subscription's address or pattern together with its selector. A shard's work for one message grows with the views
// that match the message's address: the shard evaluates each view's selector, and writes a record for each view that selects the
// message. This file bounds that work, called the load, for every possible address.
//
// Think of the views as a tree of address segments. At each node, an address follows at most one literal branch, and both
// wildcard branches: "a.b" matches the views "a.b", "a.*" and "a.#", but then cannot match "a.c". So no address has a higher load
// than the root's peak, which is defined as:
//
//	peak(node) = peak("*") + peak("#") + the highest peak of a literal branch, or of the views that end at the node
//
// A new view is admitted if the peak stays within the bounds, counting only the choices of branches that lead through the new
// view. Summing all overlapping views would be simpler, but would refuse "devices/#" beside 10,000 patterns "devices/<id>/#": the
// sum is 10,001 views, although the peak is only 2.
//
// A view with a list of addresses is in the tree once for each element.

// Bounds on the views with a pattern or selector that match one address.
const (
	maxViews  = 2222      // one user can have 2,000, because the last tenth is reserved for other users
	maxWeight = 1_000_000 // bounds the selectors' total weight (cost of evaluation)
)

// view is the set of messages that a subscription receives. Subscriptions with the same view share the cost.
type view struct{ address, selector string }

func (s *Subscription) view() view { return view{s.Address, s.Selector} }

// filtered reports whether v has a selector or a pattern. Unfiltered views are not counted, because an address has at most one.
func (v view) filtered() bool { return v.selector != "" || model.IsPattern(v.address) }

// pathOf returns the segments of an address or pattern, each followed by '/', so both "a.b" and "a/b" become "a/b/". Giving such
// views the same path is safe, because it can only overestimate the load.
func pathOf(address string) string { return strings.ReplaceAll(address, ".", "/") + "/" }

func (v view) load() load {
	return load{views: 1, weight: selector.CostOf(v.selector).Weight}
}

// load is the cost of a set of views for each message.
type load struct{ views, weight int }

func (l load) plus(m load) load  { return load{l.views + m.views, l.weight + m.weight} }
func (l load) minus(m load) load { return load{l.views - m.views, l.weight - m.weight} }
func (l load) max(m load) load   { return load{max(l.views, m.views), max(l.weight, m.weight)} }

// viewIndex holds the filtered views of all subscriptions, in total and by user. Only the leader has a viewIndex.
type viewIndex struct {
	all    viewSet
	byUser map[string]viewSet
}

// newViewIndex returns the index of subs, whose views must be filtered.
func newViewIndex(subs []*Subscription) *viewIndex {
	byUser := map[string][]*Subscription{}
	for _, s := range subs {
		byUser[s.payer()] = append(byUser[s.payer()], s)
	}
	// Build the sorted paths up front, because letting add insert each path would take quadratic time.
	x := &viewIndex{all: viewSet{paths: sortedPaths(subs)}, byUser: map[string]viewSet{}}
	for user, own := range byUser {
		x.byUser[user] = viewSet{paths: sortedPaths(own)}
	}
	for _, s := range subs {
		x.add(s)
	}
	return x
}

func (x *viewIndex) add(s *Subscription)    { x.update(s, (*viewSet).add) }
func (x *viewIndex) remove(s *Subscription) { x.update(s, (*viewSet).remove) }

func (x *viewIndex) update(s *Subscription, change func(*viewSet, view)) {
	if !s.view().filtered() {
		return
	}
	own := x.byUser[s.payer()]
	change(&x.all, s.view())
	change(&own, s.view())
	x.byUser[s.payer()] = own
	if len(own.refs) == 0 {
		delete(x.byUser, s.payer())
	}
}

// claims returns what admission must check for the new subscription s: the load that s adds to the matching addresses, and the
// shapes of its patterns. A shape is a pattern without its literal text, so "a.*.b" and "c.*.d" have the same shape.
func (x *viewIndex) claims(s *Subscription) []account.Claim {
	v := s.view()
	if !v.filtered() {
		return nil
	}
	own := x.byUser[s.payer()]
	// The bound on shapes applies to each user separately, and limits the time that a router needs to match any address.
	shapes := account.Claim{Resource: resourceShapes, Total: uint64(own.shapes.Segments()), Bound: model.MaxShapeSegments}
	shapes.Amount = uint64(own.shapeGrowth(v))
	if x.all.refs[v] > 0 {
		// Another subscription already has this view, so s adds no load. The view's shapes are still charged to the user who pays
		// for s, because the other subscriptions may belong to other users, and may be deleted before s.
		return []account.Claim{shapes}
	}
	var onlyThisView viewSet
	onlyThisView.add(v)
	cost := onlyThisView.peakThrough(v) // exceeds v.load() if one address can match several elements of v's list
	held := own.peakThrough(v)
	total := x.all.peakThrough(v)
	return []account.Claim{
		{Resource: resourceViews, Amount: uint64(cost.views), Held: uint64(held.views), Total: uint64(total.views), Bound: maxViews},
		{Resource: resourceWeight, Amount: uint64(cost.weight), Held: uint64(held.weight), Total: uint64(total.weight), Bound: maxWeight},
		shapes,
	}
}

// peakOf returns the highest load that a user's views put on any address.
func (x *viewIndex) peakOf(user string) load { return viewNode{paths: x.byUser[user].paths}.peak() }

// viewSet is a set of views. The zero value is empty and ready for use.
type viewSet struct {
	refs   map[view]int   // the number of subscriptions with each view
	paths  []pathLoad     // sorted by path, so the paths below any node of the tree are adjacent
	shapes model.ShapeSet // the shapes of the views' patterns
}

// pathLoad is the total load of the views with the same path.
type pathLoad struct {
	path string
	load load
}

// sortedPaths returns the distinct paths of some subscriptions, without any load.
func sortedPaths(subs []*Subscription) (paths []pathLoad) {
	for _, s := range subs {
		for address := range model.Elements(s.Address) {
			paths = append(paths, pathLoad{path: pathOf(address)})
		}
	}
	slices.SortFunc(paths, func(a, b pathLoad) int { return strings.Compare(a.path, b.path) })
	return slices.Compact(paths)
}

func findPath(paths []pathLoad, path string) (int, bool) {
	return slices.BinarySearchFunc(paths, path, func(p pathLoad, path string) int { return strings.Compare(p.path, path) })
}

func (vs *viewSet) add(v view) {
	if vs.refs == nil {
		vs.refs = map[view]int{}
	}
	vs.refs[v]++
	if vs.refs[v] > 1 {
		return
	}
	cost := v.load()
	for address := range model.Elements(v.address) {
		if model.IsPattern(address) {
			vs.shapes.Add(address)
		}
		i, found := findPath(vs.paths, pathOf(address))
		if !found {
			vs.paths = slices.Insert(vs.paths, i, pathLoad{path: pathOf(address)})
		}
		vs.paths[i].load = vs.paths[i].load.plus(cost)
	}
}

func (vs *viewSet) remove(v view) {
	switch vs.refs[v] {
	case 0:
		// The view was never added, because a newer leader created the subscription. This leader has not noticed yet that it is
		// deposed.
	case 1:
		delete(vs.refs, v)
		cost := v.load()
		for address := range model.Elements(v.address) {
			if model.IsPattern(address) {
				vs.shapes.Remove(address)
			}
			i, _ := findPath(vs.paths, pathOf(address))
			vs.paths[i].load = vs.paths[i].load.minus(cost)
			if vs.paths[i].load.views == 0 {
				vs.paths = slices.Delete(vs.paths, i, i+1)
			}
		}
	default:
		vs.refs[v]--
	}
}

// shapeGrowth returns by how much vs.shapes.Segments would grow if v were added. A shape that the set already has adds nothing,
// and a shape that occurs several times in v counts once.
func (vs *viewSet) shapeGrowth(v view) int {
	var added model.ShapeSet
	for address := range model.Elements(v.address) {
		if model.IsPattern(address) && vs.shapes.Growth(address) > 0 {
			added.Add(address)
		}
	}
	return added.Segments()
}

// peakThrough returns a bound on the load that the set puts on any address of v.
func (vs *viewSet) peakThrough(v view) (highest load) {
	siblings := map[fork]load{}
	for address := range model.Elements(v.address) {
		highest = highest.max(viewNode{paths: vs.paths}.peakThrough(pathOf(address), siblings))
	}
	return highest
}

// viewNode is a node of the tree: the paths whose first depth bytes are equal. depth is at a segment boundary.
type viewNode struct {
	paths []pathLoad
	depth int
}

var wildcardSegments = []string{"*/", "#/"}

// branch returns the child for a segment. segment includes the trailing '/'.
func (n viewNode) branch(segment string) viewNode {
	start := sort.Search(len(n.paths), func(i int) bool { return n.paths[i].path[n.depth:] >= segment })
	rest := n.paths[start:]
	end := sort.Search(len(rest), func(i int) bool { return !strings.HasPrefix(rest[i].path[n.depth:], segment) })
	return viewNode{rest[:end], n.depth + len(segment)}
}

// cutEnd splits n into the load of the views that end at n, and a node that has only the longer paths.
func (n viewNode) cutEnd() (load, viewNode) {
	// A path that ends at n is a prefix of all the other paths, and so sorts first.
	if len(n.paths) == 0 || len(n.paths[0].path) > n.depth {
		return load{}, n
	}
	return n.paths[0].load, viewNode{n.paths[1:], n.depth}
}

func (n viewNode) peak() load {
	switch len(n.paths) {
	case 0:
		return load{}
	case 1:
		return n.paths[0].load
	}
	// Advance n.depth past the segments that all paths share, so that a long common prefix costs no recursion. The paths are
	// sorted, so it is enough to compare the first path with the last.
	first := n.paths[0].path
	last := n.paths[len(n.paths)-1].path
	for i := n.depth; i < len(first) && first[i] == last[i]; i++ {
		if first[i] == '/' {
			n.depth = i + 1
		}
	}
	return n.literalPeak().plus(n.wildcardPeak(""))
}

// literalPeak returns the highest peak among the literal branches and the views that end at n.
func (n viewNode) literalPeak() load {
	highest, rest := n.cutEnd()
	for len(rest.paths) > 0 {
		tail := rest.paths[0].path[n.depth:]
		segment := tail[:strings.IndexByte(tail, '/')+1]
		child := rest.branch(segment)
		if !slices.Contains(wildcardSegments, segment) {
			highest = highest.max(child.peak())
		}
		rest.paths = rest.paths[len(child.paths):]
	}
	return highest
}

// wildcardPeak sums the peaks of n's wildcard branches, leaving out the branch except ("*/" or "#/"). If except is empty, both
// branches count.
func (n viewNode) wildcardPeak(except string) (sum load) {
	for _, segment := range wildcardSegments {
		if segment != except {
			sum = sum.plus(n.branch(segment).peak())
		}
	}
	return sum
}

// fork is one choice of branch in the tree. fork.node is the path to the node, and fork.wildcard is the branch taken there, or
// empty for any literal branch.
type fork struct{ node, wildcard string }

// peakThrough is like peak, but assumes that the address follows the given path. It walks down from the root, which n must be,
// and at each fork adds the other branches that the address could also take. siblings caches those loads, so that the elements of
// a list can share the work.
func (n viewNode) peakThrough(path string, siblings map[fork]load) (sum load) {
	for segment := range strings.SplitAfterSeq(path, "/") {
		at := fork{node: path[:n.depth]}
		if slices.Contains(wildcardSegments, segment) {
			at.wildcard = segment
		}
		if _, cached := siblings[at]; !cached {
			// An address that takes this branch also takes the other wildcard branches.
			siblings[at] = n.wildcardPeak(at.wildcard)
			if at.wildcard != "" {
				// A wildcard matches any segment, so the address may also take the heaviest literal branch.
				siblings[at] = siblings[at].plus(n.literalPeak())
			}
		}
		sum = sum.plus(siblings[at])
		n = n.branch(segment) // the last segment is empty, and leaves n unchanged
	}
	end, _ := n.cutEnd()
	return sum.plus(end)
}
