// Package messaging has pub and sub, the commands that connect over AMQP.
package messaging

import (
	"context"
	"net"

	goamqp "github.com/Azure/go-amqp"
	"github.com/spf13/cobra"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/command"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/message"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/target"
)

// Commands returns pub and sub.
func Commands(env *command.Env) []*cobra.Command {
	return []*cobra.Command{newPub(env), newSub(env)}
}

// client is what pub and sub have in common: an AMQP connection whose frames can be traced.
type client struct {
	*command.Env
	frames      frameTracer
	rawMessages bool // dial receives messages undecoded; see message.NewRawConn
}

// dial connects to the selected target and logs in.
func (c *client) dial(ctx context.Context, containerID string) (*goamqp.Conn, error) {
	return c.Target.Dial(ctx, target.DialOptions{ContainerID: containerID, Timeout: c.Timeout, Wrap: c.wrap})
}

// wrap traces below the raw connection, so that the trace shows the frames as the node sent them.
func (c *client) wrap(nc net.Conn) net.Conn {
	nc = c.frames.wrap(nc)
	if c.rawMessages {
		return message.NewRawConn(nc)
	}
	return nc
}
