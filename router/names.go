package router

import (
	"crypto/rand"
	"crypto/sha256"
	"encoding/base64"
	"encoding/binary"
	"fmt"
	"maps"
	"slices"
	"sync"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
)

// Link names. Only durable subscriptions are stolen across connections, and the store does that. Other links with equal
// names coexist on different connections, which departs from AMQP 2.6.1: hosts that share a configuration often share
// their container-id and link names too. Within one connection a name still identifies one link in each direction.
//
// Nodes tell each other which containers are connected to them, because a publisher's resume state is valid only while
// its container uses one node (comeback.go).

// key is a name: a hash, of one size, whatever a client calls itself or its links.
type key [16]byte

func keyOf(parts ...string) key {
	var room [256]byte // enough for most, so that nothing is allocated
	b := room[:0]
	for _, p := range parts {
		b = append(binary.BigEndian.AppendUint32(b, uint32(len(p))), p...)
	}
	sum := sha256.Sum256(b)
	return key(sum[:len(key{})])
}

// containerOf names a client's container. A user can't take what another one has. Clients without a container-id, of which nobody knows whether they are
// the same, get a name for each connection: another one at each call.
func containerOf(c *endpoint.Conn) (k key) {
	if nameless(c) {
		rand.Read(k[:])
		return k
	}
	return keyOf(c.Identity(), c.Remote().ContainerID)
}

// nameless tells whether a client has an empty container-id. Proton's C library does unless it is told one.
func nameless(c *endpoint.Conn) bool { return c.Remote().ContainerID == "" }

// linkName identifies a link within its connection.
type linkName struct {
	name      string
	publisher bool
}

func nameOf(l endpoint.Link) linkName {
	_, publisher := l.(*endpoint.Receiver)
	return linkName{l.Name(), publisher}
}

// claimName gives l its name and detaches the link of the same connection that had it.
func (h *clients) claimName(l endpoint.Link) {
	name := nameOf(l)
	if old := h.named[name]; old != nil && old != l { // a consumer claims its name again when it joins a queue
		old.ForceDetach(amqp.Errorf(amqp.ErrCondStolen, "link %q was attached again on the same connection", l.Name()))
	}
	if h.named == nil {
		h.named = map[linkName]endpoint.Link{}
	}
	h.named[name] = l
}

// releaseName frees the name of a detached link, unless another link has claimed it.
func (h *clients) releaseName(l endpoint.Link) {
	if name := nameOf(l); h.named[name] == l {
		delete(h.named, name)
	}
}

// containers counts the client connections of each container at this node.
type containers struct {
	mu          sync.Mutex
	connections map[key]int
	// changed is called under mu when a container opens its first connection or closes its last.
	changed func(c key, connected bool)
}

func (n *containers) enter(c key) {
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.connections[c]++; n.connections[c] == 1 {
		n.changed(c, true)
	}
}

func (n *containers) leave(c key) {
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.connections[c]--; n.connections[c] == 0 {
		delete(n.connections, c)
		n.changed(c, false)
	}
}

// all calls f with the connected containers. The set does not change until f returns.
func (n *containers) all(f func(all []key)) {
	n.mu.Lock()
	defer n.mu.Unlock()
	f(slices.Collect(maps.Keys(n.connections)))
}

// MarshalText makes a key short in JSON.
func (k key) MarshalText() ([]byte, error) { return base64.RawURLEncoding.AppendEncode(nil, k[:]), nil }

// UnmarshalText reads a key.
func (k *key) UnmarshalText(b []byte) error {
	v, err := base64.RawURLEncoding.DecodeString(string(b))
	if err == nil && len(v) != len(k) {
		err = fmt.Errorf("%d bytes of a key of %d", len(v), len(k))
	}
	copy(k[:], v)
	return err
}
