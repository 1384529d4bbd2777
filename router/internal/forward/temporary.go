package forward

import (
	"slices"
	"sync"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/naming"
)

// Temporaries implements the lifetime of temporary addresses (3.5.10 to 3.5.13). It tracks the addresses that this
// router owns, and the local links to those of other routers. Each router tells an address's owner whether it has links
// to it, and the owner tells those routers when the address is deleted. An interior router does both on behalf of its
// edges.
type Temporaries struct {
	node     string
	fwd      *Forwarder
	upstream Upstream
	edges    Edges

	mu       sync.Mutex
	all      map[string]*temporary
	remote   map[string]map[endpoint.Link]struct{}
	anyStale bool // some entry of a temporary's nodes is unconfirmed
}

// temporary is a temporary address of this router. It can also be a proxy for the address of an attached edge, for as
// long as other routers have links to that.
type temporary struct {
	creator endpoint.Link
	queue   *tempQueue // nil for a proxy
	noLinks bool       // it is deleted with its last link, and not with creator (3.5.11, 3.5.13)
	links   map[endpoint.Link]struct{}
	nodes   map[string]time.Time // routers that have links to it, and since when that is unconfirmed
}

// staleLinkTimeout is how long the links of an unreachable router keep an address alive.
const staleLinkTimeout = 10 * time.Second

// lifetimePolicy is a key of dynamic-node-properties (3.5.9).
const lifetimePolicy amqp.Symbol = "lifetime-policy"

// Create creates a temporary address for a link, given the address, dynamic-node-properties and capabilities of its
// dynamic terminus. It returns the name and the properties for the attach response. An exclusive address exists until
// Delete is called.
func (t *Temporaries) Create(l endpoint.Link, address string, requested map[amqp.Symbol]any,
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
	topic := slices.Contains(capabilities, "temporary-topic")
	exclusive := topic || slices.Contains(capabilities, "temporary-queue")
	if exclusive {
		// The address belongs to the connection, so the requested policy does not apply.
		policy = amqp.CodeDeleteOnClose
	}
	name = naming.NewTemporary(t.node, exclusive)
	noLinks := policy == amqp.CodeDeleteOnNoLinks || policy == amqp.CodeDeleteOnNoLinksOrMessages
	queue := t.fwd.newTempQueue(name, topic, l.Conn().Budget())
	t.mu.Lock()
	t.all[name] = &temporary{creator: l, queue: queue, noLinks: noLinks, links: map[endpoint.Link]struct{}{l: {}},
		nodes: map[string]time.Time{}}
	t.mu.Unlock()
	return name, map[amqp.Symbol]any{lifetimePolicy: amqp.Described{Descriptor: policy, Value: []any{}}}, nil
}

// lifetime returns the descriptor code of a lifetime policy, or 0 if v is not one. Buffered messages do not keep an
// address alive, so the two policies that mention messages behave like the other two.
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
func (t *Temporaries) Exists(name string) bool {
	if naming.TemporaryOwner(name) != t.node {
		return true
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.all[name] != nil
}

// CreatedBy reports whether name is a temporary address that user has created at this router.
func (t *Temporaries) CreatedBy(name, user string) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	x := t.all[name]
	return x != nil && x.creator != nil && Owner(x.creator.Conn()) == user
}

// Attach registers a link to an address, and reports whether the address exists. If another router's address does not,
// that router says so later.
func (t *Temporaries) Attach(name string, l endpoint.Link) bool {
	node := naming.TemporaryOwner(name)
	if node == "" {
		return true
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	if node != t.node {
		if t.remote[name] == nil {
			// The owner hears only of the first link and of the last.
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

// Detach unregisters a link, and deletes the address if its lifetime ends with that link.
func (t *Temporaries) Detach(name string, l endpoint.Link) {
	node := naming.TemporaryOwner(name)
	if node == "" {
		return
	}
	t.mu.Lock()
	if node != t.node {
		if _, had := t.remote[name][l]; had {
			delete(t.remote[name], l)
			if len(t.remote[name]) == 0 {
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
	// With delete-on-close the address ends with the link that created it. An exclusive one ends with its connection.
	endsWithLink := l == x.creator && !x.noLinks && !naming.IsExclusive(name)
	orphans := t.deleteLocked(name, x, endsWithLink)
	t.mu.Unlock()
	detachDeleted(name, orphans)
}

// Delete deletes an address of this router, and detaches its links.
func (t *Temporaries) Delete(name string) {
	var orphans map[endpoint.Link]struct{}
	t.mu.Lock()
	if x := t.all[name]; x != nil {
		orphans = t.deleteLocked(name, x, true)
	}
	t.mu.Unlock()
	detachDeleted(name, orphans)
}

// deleteLocked deletes an address if force is set, or if it has no links left and no connection owns it. It returns the
// links that must be detached.
func (t *Temporaries) deleteLocked(name string, x *temporary, force bool) map[endpoint.Link]struct{} {
	// noLinks needs no check: a delete-on-close address counts its creator as a link until Detach forces the deletion.
	hasLinks := len(x.links)+len(x.nodes) > 0
	ownedByConnection := x.creator != nil && naming.IsExclusive(name)
	if !force && (hasLinks || ownedByConnection) {
		return nil
	}
	delete(t.all, name)
	if x.queue != nil {
		x.queue.close()
	}
	if edge := naming.TemporaryOwner(name); edge != t.node && !force {
		// x was a proxy that has lost its last link. The edge owns the address and decides whether it ends.
		t.edges.SetTemporaryLinked(edge, name, false)
	}
	for node := range x.nodes {
		t.upstream.TemporaryDeleted(node, name)
	}
	return x.links
}

// detachDeleted ends the links of a deleted address, except for the senders of clients (PublisherOptions.Orphaned).
func detachDeleted(name string, links map[endpoint.Link]struct{}) {
	for l := range links {
		l.Post(func() {
			if p, ok := l.Data().(*Publisher); ok && p.orphaned != nil {
				p.orphaned(l)
				return
			}
			l.Detach(true, amqp.Errorf(amqp.ErrCondResourceDeleted, "temporary address %q no longer exists", name))
		})
	}
}

// checkReply returns an error for a JMS client's message to a deleted address of this router, because JMS responders
// expect an InvalidDestinationException. Any other such message has no receiver, and is released.
func (t *Temporaries) checkReply(to *Address, d *Delivery, s *amqp.Sections) *amqp.Error {
	// A rejection would end the link of a presettled message, and fail a transaction.
	mayReject := !d.source.settled && d.source.posting == nil
	if !to.IsTemporary() || !mayReject {
		return nil
	}
	if jmsType, _ := s.MessageAnnotation(annotationJMSDest); jmsType == nil || t.Exists(to.Name) {
		return nil
	}
	return naming.ErrTemporaryDeleted(to.Name)
}

// SetRemoteLinked records whether another router has links to an address of this router or of an attached edge.
func (t *Temporaries) SetRemoteLinked(node, name string, linked bool) {
	t.mu.Lock()
	orphans := t.setRemoteLinkedLocked(node, name, linked)
	t.mu.Unlock()
	detachDeleted(name, orphans)
}

// setRemoteLinkedLocked implements SetRemoteLinked, and returns the links that must be detached. node is this router
// itself for local links to the address of an attached edge (notifyLinkedLocked).
func (t *Temporaries) setRemoteLinkedLocked(node, name string, linked bool) (orphans map[endpoint.Link]struct{}) {
	x := t.all[name]
	switch edge := naming.TemporaryOwner(name); {
	case x == nil && linked && edge != t.node:
		// This is the first link to an edge's address. A proxy collects the links of all routers on the edge's behalf.
		// If the edge has moved, the routers report their links to its new parent instead.
		if t.edges.SetTemporaryLinked(edge, name, true) {
			t.all[name] = &temporary{noLinks: true, nodes: map[string]time.Time{node: {}}}
		}
	case x == nil && linked:
		// The other router has attached a link to an address that does not exist, and must detach it.
		t.upstream.TemporaryDeleted(node, name)
	case x == nil:
		// The address is gone already.
	case linked:
		// The zero time marks the router's links as confirmed.
		x.nodes[node] = time.Time{}
	default:
		delete(x.nodes, node)
		orphans = t.deleteLocked(name, x, false)
	}
	return orphans
}

// RemoteDeleted detaches the local links to another router's address, which has been deleted.
func (t *Temporaries) RemoteDeleted(name string) {
	t.mu.Lock()
	links := t.remote[name]
	delete(t.remote, name)
	t.mu.Unlock()
	detachDeleted(name, links)
}

// MarkStale marks the links of a router as unconfirmed. They expire unless the router reports them again.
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

// expire drops the links that have been unconfirmed for staleLinkTimeout, and deletes the addresses that have no
// others.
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

// WithLinksTo calls f with the addresses of a router and its edges to which there are local links. The set does not
// change until f returns.
func (t *Temporaries) WithLinksTo(node string, f func(names []string)) {
	t.mu.Lock()
	defer t.mu.Unlock()
	var names []string
	for name := range t.remote {
		if at := naming.TemporaryOwner(name); at == node || t.fwd.Table.ParentOf(at) == node {
			names = append(names, name)
		}
	}
	f(names)
}

// IsQueue reports whether name is a temporary queue of this router.
func (t *Temporaries) IsQueue(name string) bool { return t.queueOf(name) != nil }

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

// detachLater calls Detach after staleLinkTimeout. It is for the lost link of an edge, whose clients may still use the
// address.
func (t *Temporaries) detachLater(name string, l endpoint.Link) {
	if naming.TemporaryOwner(name) != "" {
		time.AfterFunc(staleLinkTimeout, func() { t.Detach(name, l) })
	}
}

// EdgeDeleted handles the deletion of an attached edge's address.
func (t *Temporaries) EdgeDeleted(name string) {
	t.Delete(name)
	t.RemoteDeleted(name)
}

// EdgeAttached reports the links to an edge's addresses again, after the edge has attached to this or another router.
func (t *Temporaries) EdgeAttached(edge string) {
	t.mu.Lock()
	defer t.mu.Unlock()
	for name := range t.remote {
		if naming.TemporaryOwner(name) == edge {
			t.notifyLinkedLocked(edge, name, true)
		}
	}
	for name := range t.all {
		if naming.TemporaryOwner(name) == edge {
			t.edges.SetTemporaryLinked(edge, name, true)
		}
	}
}

// EdgeDetached drops the proxies for the addresses of an edge that has left. Other routers report their links to its
// next parent.
func (t *Temporaries) EdgeDetached(edge string) {
	t.mu.Lock()
	defer t.mu.Unlock()
	for name := range t.all {
		if naming.TemporaryOwner(name) == edge {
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
