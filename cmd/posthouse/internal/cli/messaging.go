package cli

import (
	"context"
	"net"

	goamqp "github.com/Azure/go-amqp"
	"github.com/spf13/cobra"
)

// messagingCommands returns pub and sub.
func messagingCommands(c *common) []*cobra.Command {
	return []*cobra.Command{newPub(c), newSub(c)}
}

// client is what pub and sub have in common: an AMQP connection whose frames can be traced.
type client struct {
	*common
	frames      frameTracer
	rawMessages bool // dial receives messages undecoded; see message.NewRawConn
}

// dial connects to the selected target and logs in.
func (c *client) dial(ctx context.Context, containerID string) (*goamqp.Conn, error) {
	return c.target.dial(ctx, dialOptions{containerID: containerID, timeout: c.timeout, wrap: c.wrap})
}

// wrap traces below the raw connection, so that the trace shows the frames as the node sent them.
func (c *client) wrap(nc net.Conn) net.Conn {
	nc = c.frames.wrap(nc)
	if c.rawMessages {
		return newRawMessageConn(nc)
	}
	return nc
}
