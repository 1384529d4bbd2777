package cli

import "github.com/spf13/cobra"

// accessCommands returns whoami, user, role, token, router and cert.
func accessCommands(c *common) []*cobra.Command {
	return append(c.useAdminAPI(newWhoAmI(c), newUser(c), newRole(c), newToken(c), newRouter(c)), newCert(c))
}
