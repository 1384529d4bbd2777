package naming

import (
	"crypto/rand"
	"strings"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/model"
)

// TemporaryPrefix is the prefix of temporary addresses. A temporary address is created for a link with a dynamic terminus (AMQP
// 1.0, 3.5.3 and 3.5.4):
//
//	_temp/<node>/<random>
//
// The name includes the router that owns the address, so every router can route a reply without waiting for an announcement.
// Messages to temporary addresses are never stored.
const TemporaryPrefix = model.TemporaryPrefix

// TemporaryOwner returns the router that created a temporary address, or "" if name is not a temporary address.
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

// ListingName returns the name under which an address appears in listings. All temporary addresses of a router appear as
// _temp/<node>, because they are numerous, and because the full name must stay secret: anyone who knows it may send to the
// address.
func ListingName(name string) string {
	if node := TemporaryOwner(name); node != "" {
		return name[:len(TemporaryPrefix)+len(node)]
	}
	return name
}

// exclusiveMarker precedes the random part of an exclusive address, from which only the creating connection may receive. The
// marker lets any router refuse other receivers by looking at the name alone.
const exclusiveMarker = "exclusive-"

// NewTemporary returns a new name for a temporary address of a router. The name cannot be guessed.
func NewTemporary(node string, exclusive bool) string {
	name := TemporaryPrefix + node + "/"
	if exclusive {
		name += exclusiveMarker
	}
	return name + strings.ToLower(rand.Text())
}

// IsExclusive reports whether name is a temporary address that belongs to the creating connection. An address is exclusive if the
// client requested the capability temporary-queue or temporary-topic.
func IsExclusive(name string) bool {
	node := TemporaryOwner(name)
	return node != "" && strings.HasPrefix(name[len(TemporaryPrefix)+len(node)+1:], exclusiveMarker)
}

// ErrTemporaryDeleted returns the error for a temporary address that no longer exists.
func ErrTemporaryDeleted(a string) *amqp.Error {
	return amqp.Errorf(amqp.ErrCondNotFound, "temporary address %q no longer exists", a)
}
