// Package monitor has the commands that show what the routers are doing: their connections, links, paths and traffic.
// Nodes report counters, so these commands compute each rate from two samples.
package monitor

import (
	"github.com/spf13/cobra"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/command"
)

// Commands returns address, connection, link, network and top.
func Commands(env *command.Env) []*cobra.Command {
	return env.UseAdminAPI(newAddress(env), newConnection(env), newLink(env), newNetwork(env), newTop(env))
}
