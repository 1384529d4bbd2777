package forward

import (
	"crypto/rand"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
)

// Temporary addresses are made for a client's link that asks for a dynamic node (3.5.3, 3.5.4), to be replied to. They say which node they
// were made at, so that messages find it from any other before it could have told them; none of them is kept.
//
// Their node hears from each other one whether there are links to them, and tells it when one ends (3.5.10 to 3.5.13).
//
//	_temp/<node>/<random>
const TemporaryPrefix = "_temp/"

// TemporaryOwner is the node that a temporary address was made at; "" of another address.
func TemporaryOwner(name string) string {
	rest, ok := strings.CutPrefix(name, TemporaryPrefix)
	if !ok {
		return ""
	}
	node, id, ok := strings.Cut(rest, "/")
	if !ok || id == "" {
		return ""
	}
	return node
}

// Temporaries are the temporary addresses that were made here, and the links here to those of other nodes.
type Temporaries struct {
	node     string
	fwd      *Forwarder
	upstream Upstream
	edges    Edges

	mu       sync.Mutex
	all      map[string]*temporary
	remote   map[string]map[endpoint.Link]struct{}
	anyStale bool // of a node in one's nodes it is not known whether it is there
}

// temporary is one of them: with it end the links to it. Or it stands for one of an edge below this node, for as long as other nodes have links to that.
type temporary struct {
	creator endpoint.Link
	queue   *tempQueue // nil if it stands for an address of an edge
	noLinks bool       // it ends with the last link to it, not with the one that it was made for (3.5.11, 3.5.13)
	links   map[endpoint.Link]struct{}
	nodes   map[string]time.Time // that have links to it, too; and since when they have not confirmed it, if they are to
}

// staleLinkTimeout is how long a node that is not there counts as one that has links.
const staleLinkTimeout = 10 * time.Second

// lifetimePolicy is a key of dynamic-node-properties (3.5.9).
const lifetimePolicy amqp.Symbol = "lifetime-policy"

// Create makes an address for a link whose terminus has, and wishes, that. It returns what to say of it in the attach answer.
func (t *Temporaries) Create(l endpoint.Link, has string, wished map[amqp.Symbol]any, capabilities []amqp.Symbol) (name string, properties map[amqp.Symbol]any, err *amqp.Error) {
	if has != "" {
		return "", nil, amqp.Errorf(amqp.ErrCondInvalidField, "a dynamic terminus has no address before one is made for it, and this one has %q", has)
	}
	policy := amqp.CodeDeleteOnClose
	if v, ok := wished[lifetimePolicy]; ok {
		if policy = lifetime(v); policy == 0 {
			return "", nil, amqp.Errorf(amqp.ErrCondInvalidField, "the lifetime-policy of a dynamic node is not one of delete-on-close, -no-links, -no-messages and -no-links-or-messages")
		}
	}
	name = TemporaryPrefix + t.node + "/" + strings.ToLower(rand.Text())
	noLinks := policy == amqp.CodeDeleteOnNoLinks || policy == amqp.CodeDeleteOnNoLinksOrMessages
	queue := t.fwd.newTempQueue(name, slices.Contains(capabilities, "temporary-topic"))
	t.mu.Lock()
	t.all[name] = &temporary{creator: l, queue: queue, noLinks: noLinks, links: map[endpoint.Link]struct{}{l: {}}, nodes: map[string]time.Time{}}
	t.mu.Unlock()
	return name, map[amqp.Symbol]any{lifetimePolicy: amqp.Described{Descriptor: policy, Value: []any{}}}, nil
}

// lifetime is the code of a lifetime policy, 0 of anything else. Buffered messages do not keep an address alive, so two of them mean what the others do.
func lifetime(v any) uint64 {
	d, ok := v.(amqp.Described)
	for code, name := range map[uint64]amqp.Symbol{
		amqp.CodeDeleteOnClose: "amqp:delete-on-close:list", amqp.CodeDeleteOnNoLinks: "amqp:delete-on-no-links:list",
		amqp.CodeDeleteOnNoMessages: "amqp:delete-on-no-messages:list", amqp.CodeDeleteOnNoLinksOrMessages: "amqp:delete-on-no-links-or-messages:list",
	} {
		if ok && d.Is(code, name) {
			return code
		}
	}
	return 0
}

// Exists tells whether there is such an address, as far as this node can know: those of other nodes are taken to be.
func (t *Temporaries) Exists(name string) bool {
	if TemporaryOwner(name) != t.node {
		return true
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.all[name] != nil
}

// Attach notes a link to an address, and tells whether it is still there. Another node's is taken to be: else that node says so.
func (t *Temporaries) Attach(name string, l endpoint.Link) bool {
	node := TemporaryOwner(name)
	if node == "" {
		return true
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	if node != t.node {
		if t.remote[name] == nil {
			t.remote[name] = map[endpoint.Link]struct{}{}
			t.notifyLinkedLocked(node, name, true)
		}
		t.remote[name][l] = struct{}{}
		return true
	}
	x := t.all[name]
	if x != nil {
		x.links[l] = struct{}{}
	}
	return x != nil
}

// Detach notes that a link to an address is gone, and ends the address if it was for that.
func (t *Temporaries) Detach(name string, l endpoint.Link) {
	node := TemporaryOwner(name)
	if node == "" {
		return
	}
	t.mu.Lock()
	if node != t.node {
		if _, had := t.remote[name][l]; had {
			if delete(t.remote[name], l); len(t.remote[name]) == 0 {
				delete(t.remote, name)
				t.notifyLinkedLocked(node, name, false)
			}
		}
		t.mu.Unlock()
		return
	}
	x := t.all[name]
	if x == nil {
		t.mu.Unlock()
		return
	}
	delete(x.links, l)
	left := t.deleteLocked(name, x, l == x.creator && !x.noLinks)
	t.mu.Unlock()
	detachDeleted(name, left)
}

// deleteLocked ends an address, if it is to end now or has no links any more, and returns the links that end with it.
func (t *Temporaries) deleteLocked(name string, x *temporary, now bool) map[endpoint.Link]struct{} {
	if !now && len(x.links)+len(x.nodes) > 0 {
		return nil
	}
	delete(t.all, name)
	if x.queue != nil {
		x.queue.close()
	}
	if edge := TemporaryOwner(name); edge != t.node && !now {
		t.edges.SetTemporaryLinked(edge, name, false)
	}
	for node := range x.nodes {
		t.upstream.TemporaryDeleted(node, name)
	}
	return x.links
}

func detachDeleted(name string, links map[endpoint.Link]struct{}) {
	for l := range links {
		l.Detach(true, amqp.Errorf(amqp.ErrCondResourceDeleted, "%q was a temporary address, and is gone", name))
	}
}

// SetRemoteLinked takes in that another node has links to an address of this one, or has none any more.
func (t *Temporaries) SetRemoteLinked(node, name string, begin bool) {
	t.mu.Lock()
	left := t.setRemoteLinkedLocked(node, name, begin)
	t.mu.Unlock()
	detachDeleted(name, left)
}

func (t *Temporaries) setRemoteLinkedLocked(node, name string, begin bool) (left map[endpoint.Link]struct{}) {
	x := t.all[name]
	switch edge := TemporaryOwner(name); {
	case x == nil && begin && edge != t.node:
		if t.edges.SetTemporaryLinked(edge, name, true) { // else it has gone on, and its next node is told
			t.all[name] = &temporary{noLinks: true, nodes: map[string]time.Time{node: {}}}
		}
	case x == nil && begin:
		t.upstream.TemporaryDeleted(node, name)
	case x == nil:
	case begin:
		x.nodes[node] = time.Time{}
	default:
		delete(x.nodes, node)
		left = t.deleteLocked(name, x, false)
	}
	return left
}

// RemoteDeleted takes in that an address of another node has ended.
func (t *Temporaries) RemoteDeleted(name string) {
	t.mu.Lock()
	links := t.remote[name]
	delete(t.remote, name)
	t.mu.Unlock()
	detachDeleted(name, links)
}

// MarkStale notes that a node has still to say, now or when it is there again, which addresses it has links to.
func (t *Temporaries) MarkStale(node string, now time.Time) {
	t.mu.Lock()
	defer t.mu.Unlock()
	for _, x := range t.all {
		if since, has := x.nodes[node]; has && since.IsZero() {
			x.nodes[node] = now
			t.anyStale = true
		}
	}
}

// expire ends addresses that only nodes have links to which have not been there for too long.
func (t *Temporaries) expire(now time.Time) {
	ended := map[string]map[endpoint.Link]struct{}{}
	t.mu.Lock()
	if !t.anyStale {
		t.mu.Unlock()
		return
	}
	t.anyStale = false
	for name, x := range t.all {
		for node, since := range x.nodes {
			switch {
			case since.IsZero():
			case now.Sub(since) < staleLinkTimeout:
				t.anyStale = true
			default:
				delete(x.nodes, node)
				ended[name] = t.deleteLocked(name, x, false)
			}
		}
	}
	t.mu.Unlock()
	for name, links := range ended {
		detachDeleted(name, links)
	}
}

// WithLinksTo calls f with the addresses of a node, and of edges below it, that there are links to here, while none comes or goes.
func (t *Temporaries) WithLinksTo(node string, f func(names []string)) {
	t.mu.Lock()
	defer t.mu.Unlock()
	var names []string
	for name := range t.remote {
		if at := TemporaryOwner(name); at == node || t.fwd.Table.ParentOf(at) == node {
			names = append(names, name)
		}
	}
	f(names)
}

// queueOf returns the temporary queue of this node that has this name, or nil.
func (t *Temporaries) queueOf(name string) *tempQueue {
	t.mu.Lock()
	defer t.mu.Unlock()
	if x := t.all[name]; x != nil && x.queue != nil && !x.queue.topic {
		return x.queue
	}
	return nil
}

// queues lists the queues of this node's temporary addresses.
func (t *Temporaries) queues() (list []*tempQueue) {
	t.mu.Lock()
	defer t.mu.Unlock()
	for _, x := range t.all {
		if x.queue != nil {
			list = append(list, x.queue)
		}
	}
	return list
}

// detachLater notes that a link of an edge is lost, which clients may have to the address still: it counts for as long as a node that is not there.
func (t *Temporaries) detachLater(name string, l endpoint.Link) {
	if TemporaryOwner(name) != "" {
		time.AfterFunc(staleLinkTimeout, func() { t.Detach(name, l) })
	}
}

// EdgeDeleted takes in that an address of an edge below this node has ended.
func (t *Temporaries) EdgeDeleted(name string) {
	t.mu.Lock()
	if x := t.all[name]; x != nil {
		t.deleteLocked(name, x, true)
	}
	t.mu.Unlock()
	t.RemoteDeleted(name)
}

// EdgeAttached tells an edge that has come below this node, or the node that it is below now, of the links here to its addresses.
func (t *Temporaries) EdgeAttached(edge string) {
	t.mu.Lock()
	defer t.mu.Unlock()
	for name := range t.remote {
		if TemporaryOwner(name) == edge {
			t.notifyLinkedLocked(edge, name, true)
		}
	}
	for name := range t.all {
		if TemporaryOwner(name) == edge {
			t.edges.SetTemporaryLinked(edge, name, true)
		}
	}
}

// EdgeDetached forgets who has links to addresses of an edge that is not below this node any more: they tell the next one.
func (t *Temporaries) EdgeDetached(edge string) {
	t.mu.Lock()
	defer t.mu.Unlock()
	for name := range t.all {
		if TemporaryOwner(name) == edge {
			delete(t.all, name)
		}
	}
}

// notifyLinkedLocked tells owner, another router, whether this router has links to its temporary address.
func (t *Temporaries) notifyLinkedLocked(owner, name string, linked bool) {
	if t.upstream.SetTemporaryLinked(owner, name, linked) {
		t.setRemoteLinkedLocked(t.node, name, linked)
	}
}
