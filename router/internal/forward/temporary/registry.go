package temporary

import (
	"slices"
	"sync"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/forward/subscriber"
	"github.com/posthouse/posthouse/router/internal/forward/table"
	"github.com/posthouse/posthouse/router/internal/naming"
)

// Upstream carries the registry's notifications to other routers: from an interior router to the other interior routers, and from
// an edge to its interior router. The methods are called under the registry's lock, and must not block.
type Upstream interface {
	// SetTemporaryLinked tells owner, the router that created a temporary address, whether this router has links to the address.
	// If owner is an edge that is attached to this router, the method sends nothing and returns true, and the registry records
	// the links itself.
	SetTemporaryLinked(owner, address string, linked bool) (localEdge bool)
	// TemporaryDeleted tells a router that has links to a temporary address that the address is gone.
	TemporaryDeleted(node, address string)
}

// Edges is like Upstream for the edge routers that are attached to this router.
type Edges interface {
	// SetTemporaryLinked tells an edge whether there are links elsewhere to one of its temporary addresses. It returns
	// false if the edge is not attached.
	SetTemporaryLinked(edge, address string, linked bool) bool
}

// DeletionHandler is implemented by the endpoint.Link.Data of a link that may outlive its temporary address.
type DeletionHandler interface {
	// HandleAddressDeleted is called on the link's reader goroutine. If the result is false, the link is detached.
	HandleAddressDeleted() bool
}

// Registry implements the lifetime of temporary addresses (AMQP 3.5.10 to 3.5.13). It tracks the addresses that this router owns,
// and the local links to the addresses of other routers.
//
// Links at any router can keep an address alive. So each router tells the owner whether the router has links to the address, and
// the owner tells these routers when the address is deleted. An interior router does both on behalf of its edges.
//
// For example, router A owns a delete-on-no-links address, and the only remaining link is at router B. A deletes the address when
// B reports that the link has detached, or when B has been unreachable for staleLinkTimeout (10 s).
type Registry struct {
	node        string
	table       *table.Table
	subscribers *subscriber.Set
	upstream    Upstream
	edges       Edges

	mu       sync.Mutex
	all      map[string]*entry                     // this router's addresses, and the proxies for its edges' addresses, by name
	remote   map[string]map[endpoint.Link]struct{} // the local links to other routers' addresses, by address name
	anyStale bool                                  // MarkStale has marked links, so Registry.expire may have work to do
}

// NewRegistry returns the empty registry of the named router. Connect must be called next.
func NewRegistry(node string, addresses *table.Table, subscribers *subscriber.Set) *Registry {
	return &Registry{node: node, table: addresses, subscribers: subscribers, all: map[string]*entry{}, remote: map[string]map[endpoint.Link]struct{}{}}
}

// Connect sets the components through which the registry notifies other routers. They are not arguments of NewRegistry, because
// they need the registry and so are created after it.
func (r *Registry) Connect(upstream Upstream, edges Edges) {
	r.upstream = upstream
	r.edges = edges
}

// Tick applies the timeouts. It must be called after each subscriber.Set.Tick.
func (r *Registry) Tick(now time.Time) {
	for _, q := range r.queues() {
		q.tick(now)
	}
	r.expire(now)
}

// Close frees the messages of the remaining queues when the router has stopped.
func (r *Registry) Close() {
	for _, q := range r.queues() {
		q.close()
	}
}

// entry is a temporary address that this router owns.
//
// An entry can also be a proxy for an address that an attached edge owns. Other routers cannot reach the edge directly, so they
// report their links to this router. The proxy records these reports, and exists for as long as any router has links to the
// address.
type entry struct {
	creator endpoint.Link
	address *table.Address // nil for a proxy
	queue   *Queue         // nil for a proxy or a topic
	// noLinks means that the address is deleted when its last link detaches, not when the creator does (AMQP 3.5.11, 3.5.13).
	noLinks bool
	links   map[endpoint.Link]struct{}
	// nodes holds the routers that have links to the address. The value is normally zero. Otherwise it is the time at which
	// MarkStale was called for the router, which has not confirmed its links since.
	nodes map[string]time.Time
}

// staleLinkTimeout is how long the links of an unreachable router keep an address alive.
const staleLinkTimeout = 10 * time.Second

// lifetimePolicy is a key of dynamic-node-properties (AMQP 3.5.9).
const lifetimePolicy amqp.Symbol = "lifetime-policy"

// Create creates a temporary address for a link, given the address, dynamic-node-properties and capabilities of the link's
// dynamic terminus. It returns the name and the properties for the attach response, or amqp:invalid-field. The capability
// temporary-queue or temporary-topic makes the address exclusive. An exclusive address belongs to the connection, and exists
// until Delete is called.
func (r *Registry) Create(l endpoint.Link, address string, requested map[amqp.Symbol]any,
	capabilities []amqp.Symbol) (name string, properties map[amqp.Symbol]any, err *amqp.Error) {
	if address != "" {
		return "", nil, amqp.Errorf(amqp.ErrCondInvalidField, "a dynamic terminus must not have an address, but has %q", address)
	}
	policy := amqp.CodeDeleteOnClose
	if v, ok := requested[lifetimePolicy]; ok {
		if policy = lifetime(v); policy == 0 {
			return "", nil,
				amqp.Errorf(amqp.ErrCondInvalidField,
					"invalid lifetime-policy: want delete-on-close, delete-on-no-links, "+
						"delete-on-no-messages or delete-on-no-links-or-messages")
		}
	}
	isTopic := slices.Contains(capabilities, "temporary-topic")
	exclusive := isTopic || slices.Contains(capabilities, "temporary-queue")
	if exclusive {
		// The address belongs to the connection, so the requested policy does not apply.
		policy = amqp.CodeDeleteOnClose
	}
	name = naming.NewTemporary(r.node, exclusive)
	noLinks := policy == amqp.CodeDeleteOnNoLinks || policy == amqp.CodeDeleteOnNoLinksOrMessages
	x := &entry{creator: l, address: r.table.Acquire(name), noLinks: noLinks, links: map[endpoint.Link]struct{}{l: {}}, nodes: map[string]time.Time{}}
	if isTopic {
		r.table.SetQueue(x.address, topic{})
	} else {
		x.queue = newQueue(x.address, r.subscribers, l.Conn().Budget())
		r.table.SetQueue(x.address, x.queue)
	}
	r.mu.Lock()
	r.all[name] = x
	r.mu.Unlock()
	return name, map[amqp.Symbol]any{lifetimePolicy: amqp.Described{Descriptor: policy, Value: []any{}}}, nil
}

// lifetime returns the descriptor code of a lifetime policy, or 0 if v is not a lifetime policy. Buffered messages do not keep an
// address alive. So delete-on-no-messages behaves like delete-on-close, and delete-on-no-links-or-messages like
// delete-on-no-links.
func lifetime(v any) uint64 {
	d, ok := v.(amqp.Described)
	for code, name := range map[uint64]amqp.Symbol{
		amqp.CodeDeleteOnClose: "amqp:delete-on-close:list", amqp.CodeDeleteOnNoLinks: "amqp:delete-on-no-links:list",
		amqp.CodeDeleteOnNoMessages:        "amqp:delete-on-no-messages:list",
		amqp.CodeDeleteOnNoLinksOrMessages: "amqp:delete-on-no-links-or-messages:list",
	} {
		if ok && d.Is(code, name) {
			return code
		}
	}
	return 0
}

// Exists returns false if name is a temporary address of this router that does not exist. Any other name is assumed to
// exist.
func (r *Registry) Exists(name string) bool {
	if naming.TemporaryOwner(name) != r.node {
		return true
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.all[name] != nil
}

// Links reports what keeps an address of this router alive: the number of local links, and the other routers that have links. A
// router maps to false while its links are unconfirmed (MarkStale).
func (r *Registry) Links(name string) (local int, confirmed map[string]bool) {
	r.mu.Lock()
	defer r.mu.Unlock()
	x := r.all[name]
	if x == nil {
		return 0, nil
	}
	confirmed = map[string]bool{}
	for node, since := range x.nodes {
		confirmed[node] = since.IsZero()
	}
	return len(x.links), confirmed
}

// CreatedBy reports whether name is a temporary address that user has created at this router.
func (r *Registry) CreatedBy(name, user string) bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	x := r.all[name]
	return x != nil && x.creator != nil && naming.UserOf(x.creator.Conn()) == user
}

// Attach registers a link to an address, and reports whether the address exists. Another router's address is assumed to exist. If
// the address is gone, the owner reports that later (RemoteDeleted).
func (r *Registry) Attach(name string, l endpoint.Link) bool {
	node := naming.TemporaryOwner(name)
	if node == "" {
		return true
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	if node != r.node {
		if r.remote[name] == nil {
			// The owner is notified only of the first attach and the last detach.
			r.remote[name] = map[endpoint.Link]struct{}{}
			r.notifyLinkedLocked(node, name, true)
		}
		r.remote[name][l] = struct{}{}
		return true
	}
	x := r.all[name]
	if x != nil {
		x.links[l] = struct{}{}
	}
	return x != nil
}

// Detach unregisters a link, and deletes the address if the address's lifetime ends with that link.
func (r *Registry) Detach(name string, l endpoint.Link) {
	node := naming.TemporaryOwner(name)
	if node == "" {
		return
	}
	r.mu.Lock()
	if node != r.node {
		if _, had := r.remote[name][l]; had {
			delete(r.remote[name], l)
			if len(r.remote[name]) == 0 {
				delete(r.remote, name)
				r.notifyLinkedLocked(node, name, false)
			}
		}
		r.mu.Unlock()
		return
	}
	x := r.all[name]
	if x == nil {
		r.mu.Unlock()
		return
	}
	delete(x.links, l)
	// With delete-on-close the address ends with the link that created it. An exclusive address ends with the connection instead.
	endsWithLink := l == x.creator && !x.noLinks && !naming.IsExclusive(name)
	orphans := r.deleteLocked(name, x, endsWithLink)
	r.mu.Unlock()
	detachDeleted(name, orphans)
}

// Delete deletes an address of this router, and detaches its links.
func (r *Registry) Delete(name string) {
	var orphans map[endpoint.Link]struct{}
	r.mu.Lock()
	if x := r.all[name]; x != nil {
		orphans = r.deleteLocked(name, x, true)
	}
	r.mu.Unlock()
	detachDeleted(name, orphans)
}

// deleteLocked deletes an address if force is set, or if the address has no links left and belongs to no connection. It returns
// the links that must be detached.
func (r *Registry) deleteLocked(name string, x *entry, force bool) map[endpoint.Link]struct{} {
	// The lifetime policy need not be checked here. A delete-on-close address cannot be deleted early for lack of links, because
	// its creator stays in x.links until the creator detaches.
	hasLinks := len(x.links)+len(x.nodes) > 0
	ownedByConnection := x.creator != nil && naming.IsExclusive(name)
	if !force && (hasLinks || ownedByConnection) {
		return nil
	}
	delete(r.all, name)
	if x.queue != nil {
		x.queue.close()
	}
	if x.address != nil {
		r.table.SetQueue(x.address, nil)
		r.table.Release(x.address)
	}
	if edge := naming.TemporaryOwner(name); edge != r.node && !force {
		// x was a proxy that has lost its last link. The edge owns the address, and decides whether to delete the address.
		r.edges.SetTemporaryLinked(edge, name, false)
	}
	for node := range x.nodes {
		r.upstream.TemporaryDeleted(node, name)
	}
	return x.links
}

// detachDeleted detaches the links of a deleted address, unless a link's DeletionHandler keeps the link.
func detachDeleted(name string, links map[endpoint.Link]struct{}) {
	for l := range links {
		l.Post(func() {
			if s, ok := l.Data().(DeletionHandler); ok && s.HandleAddressDeleted() {
				return
			}
			l.Detach(true, amqp.Errorf(amqp.ErrCondResourceDeleted, "temporary address %q no longer exists", name))
		})
	}
}

// SetRemoteLinked records whether another router has links to an address of this router or of an attached edge.
func (r *Registry) SetRemoteLinked(node, name string, linked bool) {
	r.mu.Lock()
	orphans := r.setRemoteLinkedLocked(node, name, linked)
	r.mu.Unlock()
	detachDeleted(name, orphans)
}

// setRemoteLinkedLocked implements SetRemoteLinked, and returns the links that must be detached. node can also be this router,
// because a proxy records this router's own links to the edge's address in entry.nodes, like those of any other router.
func (r *Registry) setRemoteLinkedLocked(node, name string, linked bool) (orphans map[endpoint.Link]struct{}) {
	x := r.all[name]
	switch edge := naming.TemporaryOwner(name); {
	case x == nil && linked && edge != r.node:
		// This is the first link to an edge's address, so create a proxy. No proxy is needed if the edge is no longer attached
		// here, because the routers will report their links to the edge's new interior router.
		if r.edges.SetTemporaryLinked(edge, name, true) {
			r.all[name] = &entry{noLinks: true, nodes: map[string]time.Time{node: {}}}
		}
	case x == nil && linked:
		// The other router has attached a link to an address that does not exist, and must detach the link.
		r.upstream.TemporaryDeleted(node, name)
	case x == nil:
		// The address is gone already.
	case linked:
		// The zero time marks the router's links as confirmed.
		x.nodes[node] = time.Time{}
	default:
		delete(x.nodes, node)
		orphans = r.deleteLocked(name, x, false)
	}
	return orphans
}

// RemoteDeleted detaches the local links to another router's address, which has been deleted.
func (r *Registry) RemoteDeleted(name string) {
	r.mu.Lock()
	links := r.remote[name]
	delete(r.remote, name)
	r.mu.Unlock()
	detachDeleted(name, links)
}

// MarkStale marks the links that the router node has to this router's addresses as unconfirmed. It is called when the connection
// to that router ends, or when that router starts to report all its links afresh. The links expire after staleLinkTimeout unless
// the router reports them again.
func (r *Registry) MarkStale(node string, now time.Time) {
	r.mu.Lock()
	defer r.mu.Unlock()
	for _, x := range r.all {
		if since, has := x.nodes[node]; has && since.IsZero() {
			x.nodes[node] = now
			r.anyStale = true
		}
	}
}

// expire drops the links that have been unconfirmed for staleLinkTimeout, and deletes the addresses that have no other links.
func (r *Registry) expire(now time.Time) {
	ended := map[string]map[endpoint.Link]struct{}{}
	r.mu.Lock()
	if !r.anyStale {
		r.mu.Unlock()
		return
	}
	r.anyStale = false
	for name, x := range r.all {
		for node, since := range x.nodes {
			switch {
			case since.IsZero():
			case now.Sub(since) < staleLinkTimeout:
				r.anyStale = true
			default:
				delete(x.nodes, node)
				ended[name] = r.deleteLocked(name, x, false)
			}
		}
	}
	r.mu.Unlock()
	for name, links := range ended {
		detachDeleted(name, links)
	}
}

// WithLinksTo calls f with the addresses that have local links and are owned by node or by node's edges. f runs under the
// registry's lock, so the set does not change until f returns.
func (r *Registry) WithLinksTo(node string, f func(names []string)) {
	r.mu.Lock()
	defer r.mu.Unlock()
	var names []string
	for name := range r.remote {
		if at := naming.TemporaryOwner(name); at == node || r.table.ParentOf(at) == node {
			names = append(names, name)
		}
	}
	f(names)
}

// Queue returns the temporary queue of this node that has this name, or nil.
func (r *Registry) Queue(name string) *Queue {
	r.mu.Lock()
	defer r.mu.Unlock()
	if x := r.all[name]; x != nil {
		return x.queue
	}
	return nil
}

// queues lists the queues of this node's temporary addresses.
func (r *Registry) queues() (list []*Queue) {
	r.mu.Lock()
	defer r.mu.Unlock()
	for _, x := range r.all {
		if x.queue != nil {
			list = append(list, x.queue)
		}
	}
	return list
}

// DetachLater calls Detach after staleLinkTimeout. It is used when the connection to an edge is lost: the edge may reconnect, and
// its clients may still use the address, so the edge's link keeps the address alive for a while.
func (r *Registry) DetachLater(name string, l endpoint.Link) {
	if naming.TemporaryOwner(name) != "" {
		time.AfterFunc(staleLinkTimeout, func() { r.Detach(name, l) })
	}
}

// EdgeDeleted is called when an attached edge has deleted one of its addresses. It deletes the proxy, tells the routers that have
// links to the address, and detaches the local links.
func (r *Registry) EdgeDeleted(name string) {
	r.Delete(name)
	r.RemoteDeleted(name)
}

// EdgeAttached reports the links to an edge's addresses again, after the edge has attached to this or another router.
func (r *Registry) EdgeAttached(edge string) {
	r.mu.Lock()
	defer r.mu.Unlock()
	for name := range r.remote {
		if naming.TemporaryOwner(name) == edge {
			r.notifyLinkedLocked(edge, name, true)
		}
	}
	for name := range r.all {
		if naming.TemporaryOwner(name) == edge {
			r.edges.SetTemporaryLinked(edge, name, true)
		}
	}
}

// EdgeDetached drops the proxies for the addresses of an edge that has left. Other routers report their links again to the
// interior router that the edge attaches to next.
func (r *Registry) EdgeDetached(edge string) {
	r.mu.Lock()
	defer r.mu.Unlock()
	for name := range r.all {
		if naming.TemporaryOwner(name) == edge {
			delete(r.all, name)
		}
	}
}

// notifyLinkedLocked tells owner, another router, whether this router has links to owner's temporary address. If owner is an edge
// that is attached to this router, the links are recorded in the address's proxy instead.
func (r *Registry) notifyLinkedLocked(owner, name string, linked bool) {
	if r.upstream.SetTemporaryLinked(owner, name, linked) {
		r.setRemoteLinkedLocked(r.node, name, linked)
	}
}
