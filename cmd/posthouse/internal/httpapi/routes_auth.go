package httpapi

import (
	"context"

	"github.com/posthouse/posthouse/router/common/auth"
	"github.com/posthouse/posthouse/waypoint"
	"github.com/posthouse/posthouse/waypoint/admin"
)

func addUserRoutes(api *server, a *waypoint.Admin) {
	route(api, "GET "+admin.PathWhoAmI, auth.LoggedIn, operation{
		id: "whoami", summary: "Get the caller's user name and roles",
	}, func(ctx context.Context, _ struct{}) (admin.Identity, error) {
		p := callerOf(ctx).permissions
		return admin.Identity{User: p.User, Roles: append([]string{}, p.Roles...), LoginRequired: api.guard.Required()}, nil
	})

	route(api, "GET "+admin.PathUsers, auth.Administrator, operation{
		id: "list-users", summary: "List the users", errors: []int{503},
	}, withoutRequest(a.Users))

	route(api, "GET "+admin.PathUser, auth.LoggedIn, operation{
		id: "get-account", summary: "Get a user's resource usage and caps", errors: []int{404, 503},
		description: "A user may get its own account. Any other needs the role monitor.",
	}, func(ctx context.Context, ref admin.NameRef) (admin.Account, error) {
		if ref.Name != callerOf(ctx).permissions.User {
			if err := api.authorize(ctx, auth.Monitor); err != nil {
				return admin.Account{}, err
			}
		}
		return api.inspect.Account(ctx, a, ref)
	})

	route(api, "POST "+admin.PathUsers, auth.Administrator, operation{
		id: "create-user", summary: "Add a user", errors: []int{409, 429, 503},
	}, a.CreateUser)

	route(api, "PATCH "+admin.PathUser, auth.Administrator, operation{
		id: "update-user", summary: "Change a user's password or roles", errors: []int{404, 409, 503},
		description: "Connections that logged in with a password that becomes invalid are closed, and links that the new roles do not " +
			"permit are detached. Setting the same password closes nothing.",
	}, a.UpdateUser)

	route(api, "DELETE "+admin.PathUser, auth.Administrator, operation{
		id: "delete-user", summary: "Remove a user", errors: []int{404, 409, 503},
		description: "Its tokens are revoked and its connections are closed. Its durable subscriptions and queues remain.",
	}, a.DeleteUser)

	route(api, "GET "+admin.PathRevokedCertificates, auth.Administrator, operation{
		id: "list-revoked-certificates", summary: "List the revoked client certificates", errors: []int{503},
	}, withoutRequest(a.RevokedCertificates))

	route(api, "POST "+admin.PathRevokedCertificates, auth.Administrator, operation{
		id: "revoke-certificate", summary: "Revoke a client certificate", errors: []int{429, 503},
		description: "Connections that logged in with it are closed. The revocation outlasts the removal of its user.",
	}, a.RevokeCertificate)

	route(api, "DELETE "+admin.PathRevokedCertificate, auth.Administrator, operation{
		id: "unrevoke-certificate", summary: "Accept a revoked client certificate again", errors: []int{404, 503},
	}, a.UnrevokeCertificate)

	route(api, "GET "+admin.PathTokens, auth.Administrator, operation{
		id: "list-tokens", summary: "List the API tokens", errors: []int{503},
	}, withoutRequest(a.Tokens))

	route(api, "POST "+admin.PathTokens, auth.Administrator, operation{
		id: "create-token", summary: "Create an API token", errors: []int{404, 429, 503},
		description: "The response is the only copy of the secret.",
	}, a.CreateToken)

	route(api, "DELETE "+admin.PathToken, auth.Administrator, operation{
		id: "delete-token", summary: "Revoke an API token", errors: []int{404, 503},
	}, a.DeleteToken)
}

func addGrantRoutes(api *server, a *waypoint.Admin) {
	route(api, "GET "+admin.PathRoles, auth.Administrator, operation{
		id: "list-roles", summary: "List the roles", errors: []int{503},
	}, withoutRequest(a.Roles))

	route(api, "POST "+admin.PathRoles, auth.Administrator, operation{
		id: "create-role", summary: "Add a role", errors: []int{409, 429, 503},
	}, a.CreateRole)

	route(api, "PATCH "+admin.PathRole, auth.Administrator, operation{
		id: "update-role", summary: "Change a role's permissions", errors: []int{404, 409, 503},
		description: "Links that are no longer permitted are detached.",
	}, a.UpdateRole)

	route(api, "DELETE "+admin.PathRole, auth.Administrator, operation{
		id: "delete-role", summary: "Remove a role that no user has", errors: []int{404, 409, 503},
	}, a.DeleteRole)

	route(api, "GET "+admin.PathIssuers, auth.Administrator, operation{
		id: "list-issuers", summary: "List the token issuers, and the state of their keys", errors: []int{503},
	}, withoutRequest(a.Issuers))

	route(api, "GET "+admin.PathRouters, auth.Administrator, operation{
		id: "list-router-grants", summary: "List the router grants", errors: []int{503},
	}, withoutRequest(a.RouterGrants))
}
