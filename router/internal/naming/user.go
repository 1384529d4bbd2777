package naming

import (
	"github.com/posthouse/posthouse/router/common/auth"
	"github.com/posthouse/posthouse/router/endpoint"
)

// UserOf returns the authenticated user of a client's connection, or auth.Anonymous.
func UserOf(c *endpoint.Conn) string {
	if id := c.Identity(); id != "" {
		return id
	}
	return auth.Anonymous
}

// EdgeUserPrefix and an edge's name together form the user that is charged for the messages from that edge.
const EdgeUserPrefix = "edge "
