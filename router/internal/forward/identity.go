package forward

import (
	"crypto/rand"

	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/wire"
)

// Anonymous owns what clients make that have not logged in.
const Anonymous = "anonymous"

// Owner is the user that the client has logged in as.
func Owner(c *endpoint.Conn) string {
	if id := c.Identity(); id != "" {
		return id
	}
	return Anonymous
}

// ContainerOf names a client's container. A user can't take what another one has. Clients without a container-id, of which nobody knows whether they are
// the same, get a name for each connection: another one at each call.
func ContainerOf(c *endpoint.Conn) (k wire.Digest) {
	if hasNoContainerID(c) {
		rand.Read(k[:])
		return k
	}
	return wire.DigestOf(c.Identity(), c.Remote().ContainerID)
}

// hasNoContainerID tells whether a client has an empty container-id. Proton's C library does unless it is told one.
func hasNoContainerID(c *endpoint.Conn) bool { return c.Remote().ContainerID == "" }
