package forward

import (
	"github.com/posthouse/posthouse/router/auth"
	"github.com/posthouse/posthouse/router/endpoint"
)

// Owner returns the authenticated user of a client's connection, or auth.Anonymous.
func Owner(c *endpoint.Conn) string {
	if id := c.Identity(); id != "" {
		return id
	}
	return auth.Anonymous
}

// hasNoContainerID reports whether a client's container-id is empty, which is the default of Proton's C library.
func hasNoContainerID(c *endpoint.Conn) bool { return c.Remote().ContainerID == "" }

// EdgeUserPrefix and an edge's name form the user that is charged for the messages from that edge.
const EdgeUserPrefix = "edge "
