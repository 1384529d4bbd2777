// Package monitor implements the commands that show the routers' connections, links, paths and traffic. Nodes report only
// counters, so these commands compute each rate from two samples.
package monitor

import (
	"github.com/spf13/cobra"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/command"
)

// Commands returns the address, connection, link, network and top commands.
func Commands(env *command.Env) []*cobra.Command {
	return env.UseAdminAPI(newAddress(env), newConnection(env), newLink(env), newNetwork(env), newTop(env))
}
