package cli

import "github.com/spf13/cobra"

// monitorCommands returns connection, link, network, trace and top.
func monitorCommands(c *common) []*cobra.Command {
	return c.useAdminAPI(newConnection(c), newLink(c), newNetwork(c), newTrace(c), newTop(c))
}
