package forward

import (
	"crypto/rand"

	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/wire"
	"github.com/posthouse/posthouse/waypoint/auth"
)

// Owner returns the authenticated user of a client's connection, or auth.Anonymous.
func Owner(c *endpoint.Conn) string {
	if id := c.Identity(); id != "" {
		return id
	}
	return auth.Anonymous
}

// ContainerOf returns the identity of a client's container. It includes the user, so that one user cannot impersonate
// another's container. A client without a container-id gets a new random identity on each call.
func ContainerOf(c *endpoint.Conn) (k wire.Digest) {
	if hasNoContainerID(c) {
		rand.Read(k[:])
		return k
	}
	return wire.DigestOf(c.Identity(), c.Remote().ContainerID)
}

// hasNoContainerID reports whether a client's container-id is empty, which is the default of Proton's C library.
func hasNoContainerID(c *endpoint.Conn) bool { return c.Remote().ContainerID == "" }
