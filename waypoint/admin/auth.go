package admin

import (
	"context"
	"net/http"
	"time"
)

// Paths of users, roles, API tokens and router grants.
const (
	PathWhoAmI  = "/v1/whoami"
	PathUsers   = "/v1/users"
	PathUser    = PathUsers + "/{name}"
	PathRoles   = "/v1/roles"
	PathRole    = PathRoles + "/{name}"
	PathTokens  = "/v1/tokens"
	PathToken   = PathTokens + "/{id}"
	PathRouters = "/v1/routers"
)

// When a request that changes users, roles, tokens or router grants returns, the change is in force at every interior (non-edge)
// router that has a lease, which means that the router has recently been in contact with the cluster. Edge routers apply the
// change moments later, and partitioned routers when they reconnect.

// Identity describes the caller of a request.
type Identity struct {
	User          string   `json:"user" doc:"The authenticated user, or anonymous."`
	Roles         []string `json:"roles" doc:"The user's roles."`
	LoginRequired bool     `json:"loginRequired" doc:"False if this node gives anonymous callers every permission."`
}

// WhoAmI returns the user and the roles that the client's credentials belong to. The call requires no role.
func (c *Client) WhoAmI(ctx context.Context) (Identity, error) {
	return call[Identity](ctx, c, http.MethodGet, PathWhoAmI, nil)
}

// NameRef identifies a user, a role or a broker rule.
type NameRef struct {
	Name string `json:"-" path:"name" doc:"Its name."`
}

// DeleteRequest is the request to remove a user or a role.
type DeleteRequest struct {
	Name   string `json:"-" path:"name" doc:"Its name."`
	DryRun bool   `json:"-" query:"dry-run" doc:"Check the request, and remove nothing."`
}

// User is a user account, with its roles and a description of its credentials.
type User struct {
	Name        string   `json:"name" doc:"User name."`
	Roles       []string `json:"roles" doc:"The user has the permissions of all these roles, and no others."`
	HasPassword bool     `json:"hasPassword" doc:"False if the user logs in only with a client certificate or a token."`
	Tokens      int      `json:"tokens" doc:"Number of API tokens."`
	Passwords   []string `json:"passwords,omitempty" doc:"IDs of the current and the old password, as in a connection's credential."`
	Revokes     []string `json:"revokes,omitempty" doc:"Only from update-user: the passwords that the change makes invalid."`
}

// Users lists the users, sorted by name.
func (c *Client) Users(ctx context.Context) ([]User, error) {
	return call[[]User](ctx, c, http.MethodGet, PathUsers, nil)
}

// CreateUserRequest is the request of CreateUser.
type CreateUserRequest struct {
	Name     string   `json:"name" doc:"User name. For a client certificate, its common name."`
	Password string   `json:"password,omitempty" secret:"true" doc:"At least 8 characters. Only salted verifiers are stored."`
	Roles    []string `json:"roles,omitempty" doc:"Existing or built-in roles."`
}

// CreateUser adds a user. It fails with [ErrConflict] if the name is taken.
func (c *Client) CreateUser(ctx context.Context, req CreateUserRequest) (User, error) {
	return call[User](ctx, c, http.MethodPost, PathUsers, req)
}

// UpdateUserRequest is the request of UpdateUser. A nil field is left unchanged.
type UpdateUserRequest struct {
	NameRef
	Password *string   `json:"password,omitempty" secret:"true" doc:"New password. The empty string removes the password."`
	Roles    *[]string `json:"roles,omitempty" doc:"Replaces the user's roles."`

	KeepOldPassword   bool `json:"keepOldPassword,omitempty" doc:"The password that is replaced stays valid. A user can have two."`
	RetireOldPassword bool `json:"retireOldPassword,omitempty" doc:"Remove the old password that keepOldPassword left valid."`
	DryRun            bool `json:"-" query:"dry-run" doc:"Report the result, and change nothing."`
}

// UpdateUser changes a user's passwords or roles. Connections whose password is no longer valid are closed,
// and links that the new roles do not permit are detached.
func (c *Client) UpdateUser(ctx context.Context, req UpdateUserRequest) (User, error) {
	return call[User](ctx, c, http.MethodPatch, PathUser, req)
}

// DeleteUser removes a user and the user's API tokens, and closes the user's connections. The user's durable subscriptions
// remain. Removing the last administrator fails with [ErrConflict].
func (c *Client) DeleteUser(ctx context.Context, req DeleteRequest) (User, error) {
	return call[User](ctx, c, http.MethodDelete, PathUser, req)
}

// Role is a named set of permissions. Each list holds address patterns, in which ${user} stands for the user's name.
type Role struct {
	Name        string   `json:"name" doc:"Role name."`
	Send        []string `json:"send,omitempty" doc:"Addresses that its users may publish to."`
	Receive     []string `json:"receive,omitempty" doc:"Addresses that its users may receive from."`
	Create      []string `json:"create,omitempty" doc:"Addresses on which its users may create durable subscriptions."`
	CreateQueue []string `json:"createQueue,omitempty" doc:"Addresses at which its users may auto-create queues."`
	Forward     []string `json:"forward,omitempty" doc:"Addresses to which its users may forward messages from another cluster."`
	BuiltIn     bool     `json:"builtIn,omitempty" doc:"It is monitor, operator, administrator or backup, and cannot be changed."`
}

// Roles lists the built-in roles, followed by the other roles sorted by name.
func (c *Client) Roles(ctx context.Context) ([]Role, error) {
	return call[[]Role](ctx, c, http.MethodGet, PathRoles, nil)
}

// CreateRoleRequest is the request of CreateRole.
type CreateRoleRequest struct {
	Name        string   `json:"name" doc:"Role name."`
	Send        []string `json:"send,omitempty" doc:"Address patterns, in which ${user} stands for the user's name."`
	Receive     []string `json:"receive,omitempty" doc:"Address patterns."`
	Create      []string `json:"create,omitempty" doc:"Address patterns."`
	CreateQueue []string `json:"createQueue,omitempty" doc:"Address patterns."`
	Forward     []string `json:"forward,omitempty" doc:"Address patterns."`
}

// CreateRole adds a role. It fails with [ErrConflict] if the name is taken.
func (c *Client) CreateRole(ctx context.Context, req CreateRoleRequest) (Role, error) {
	return call[Role](ctx, c, http.MethodPost, PathRoles, req)
}

// UpdateRoleRequest is the request of UpdateRole. A nil field is left unchanged.
type UpdateRoleRequest struct {
	NameRef
	Send        *[]string `json:"send,omitempty" doc:"Replaces the address patterns."`
	Receive     *[]string `json:"receive,omitempty" doc:"Replaces the address patterns."`
	Create      *[]string `json:"create,omitempty" doc:"Replaces the address patterns."`
	CreateQueue *[]string `json:"createQueue,omitempty" doc:"Replaces the address patterns."`
	Forward     *[]string `json:"forward,omitempty" doc:"Replaces the address patterns."`
}

// UpdateRole changes a role's permissions. Links that are no longer permitted are detached.
func (c *Client) UpdateRole(ctx context.Context, req UpdateRoleRequest) (Role, error) {
	return call[Role](ctx, c, http.MethodPatch, PathRole, req)
}

// DeleteRole removes a role. It fails with [ErrConflict] while a user has the role.
func (c *Client) DeleteRole(ctx context.Context, req DeleteRequest) (Role, error) {
	return call[Role](ctx, c, http.MethodDelete, PathRole, req)
}

// Token is a credential for the admin API, and has the permissions of the user that it belongs to.
type Token struct {
	ID          string     `json:"id" doc:"Identifies the token. It is not secret."`
	User        string     `json:"user" doc:"The user that it authenticates."`
	Description string     `json:"description,omitempty" doc:"What it is for."`
	Created     time.Time  `json:"created" doc:"Creation time."`
	Expires     *time.Time `json:"expires,omitempty" doc:"Absent if it never expires."`
	Secret      string     `json:"secret,omitempty" doc:"The bearer token. It is returned only when the token is created."`
}

// Tokens lists the API tokens of all users, without their secrets.
func (c *Client) Tokens(ctx context.Context) ([]Token, error) {
	return call[[]Token](ctx, c, http.MethodGet, PathTokens, nil)
}

// CreateTokenRequest is the request of CreateToken.
type CreateTokenRequest struct {
	User        string `json:"user" doc:"The user that it authenticates."`
	Description string `json:"description,omitempty" doc:"What it is for."`
	Valid       string `json:"valid,omitempty" doc:"How long it is valid, such as 90d. By default it never expires."`
}

// CreateToken creates an API token. Save Token.Secret from the result, because the secret cannot be retrieved again.
func (c *Client) CreateToken(ctx context.Context, req CreateTokenRequest) (Token, error) {
	return call[Token](ctx, c, http.MethodPost, PathTokens, req)
}

// DeleteTokenRequest is the request of Client.DeleteToken.
type DeleteTokenRequest struct {
	ID     string `json:"-" path:"id" doc:"The token's ID."`
	DryRun bool   `json:"-" query:"dry-run" doc:"Check the request, and revoke nothing."`
}

// DeleteToken revokes an API token.
func (c *Client) DeleteToken(ctx context.Context, req DeleteTokenRequest) (Token, error) {
	return call[Token](ctx, c, http.MethodDelete, PathToken, req)
}

// RouterGrant admits interior routers or edges that are not cluster members, and limits what these routers may do. Grants apply
// only with the setting cluster.tls, because a router cannot prove its name without TLS.
type RouterGrant struct {
	Name      string   `json:"name" doc:"Node name. A final * matches any suffix, and the longest matching name applies."`
	Interior  bool     `json:"interior,omitempty" doc:"Admit an interior router, which can affect routing, instead of an edge."`
	Users     []string `json:"users,omitempty" doc:"Users that may connect. The router gets their verifiers. A final * matches any suffix."`
	Addresses []string `json:"addresses,omitempty" doc:"Address patterns that it may publish to, receive from and forward."`
}

// RouterGrants lists the router grants, sorted by name.
func (c *Client) RouterGrants(ctx context.Context) ([]RouterGrant, error) {
	return call[[]RouterGrant](ctx, c, http.MethodGet, PathRouters, nil)
}
