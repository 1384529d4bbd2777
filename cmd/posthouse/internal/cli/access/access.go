// Package access has the commands that manage logins and permissions: users, roles, tokens, issuers, router grants and
// certificates. cert init, cert issue and cert renew work on local files. The other commands use the admin API.
package access

import (
	"github.com/spf13/cobra"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/command"
)

// Commands returns whoami, user, role, token, issuer, router and cert.
func Commands(env *command.Env) []*cobra.Command {
	return append(env.UseAdminAPI(newWhoAmI(env), newUser(env), newRole(env), newToken(env), newIssuer(env), newRouter(env)), newCert(env))
}
