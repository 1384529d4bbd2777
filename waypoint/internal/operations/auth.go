package operations

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/auth"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/admin"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// readAuth fetches the auth state (the users, roles, issuers, router grants and brokers) from the leader of meta, the Raft group
// that holds the cluster's metadata. The caller owns the result.
func readAuth(ctx context.Context, leaders rpc.Caller) (*auth.State, error) {
	resp, err := rpc.Call[*pb.AuthUpdate](ctx, leaders, rpc.MetaGroup, &pb.GetAuthRequest{})
	if err != nil {
		return nil, err
	}
	return auth.Decode(resp.State)
}

// editAuth reads the state, applies edit, and commits the result as the next version. If a concurrent edit commits first,
// editAuth starts over, so edit may run more than once.
func editAuth(ctx context.Context, leaders rpc.Caller, edit func(*auth.State) error) error {
	for {
		s, err := readAuth(ctx, leaders)
		if err != nil {
			return err
		}
		hadAdministrator := s.HasAdministrator()
		// Meta accepts a state only if its Version is one higher than the stored Version. The first edit also creates the random
		// key that distinguishes this cluster's state from that of other clusters.
		if s.Version++; s.Key == nil {
			s.Key = []byte(rand.Text())
		}
		if err := edit(s); err != nil {
			return err
		}
		encoded := s.Encode()
		if err := checkEdited(s, hadAdministrator, len(encoded)); err != nil {
			return err
		}
		_, err = leaders.CallLeader(ctx, rpc.MetaGroup, &pb.SetAuthRequest{State: encoded, EditId: newEditID()})
		// A conflict from meta means that another edit has taken this version. Any other result ends the loop.
		if !isRefusal(err, admin.ErrConflict) {
			return err
		}
	}
}

// checkEdited returns an error if an edited state cannot be committed. size is the length of the encoded state, in bytes.
func checkEdited(s *auth.State, hadAdministrator bool, size int) error {
	switch {
	case hadAdministrator && !s.HasAdministrator():
		return admin.Errorf(admin.ErrConflict, "this is the last administrator with a password; add another one first")
	case size > auth.MaxStateBytes:
		return admin.Errorf(admin.ErrLimitExceeded, "users, roles and grants would take %d bytes, but at most %d are allowed; "+
			"remove some, or use client certificates instead of passwords", size, auth.MaxStateBytes)
	}
	return nil
}

// CreateFirstAdmin makes the named user an administrator, unless the cluster already has an administrator. It waits for the
// cluster until ctx is done, and logs a failure.
func CreateFirstAdmin(ctx context.Context, cfg Config, name string, password *auth.Verifier) {
	errExists := errors.New("the cluster has an administrator")
	err := editAuth(ctx, cfg.Leaders, func(s *auth.State) error {
		if s.HasAdministrator() {
			return errExists
		}
		u := auth.NewUser()
		u.Roles = []string{auth.Administrator.String()}
		u.Password = password
		s.Users[name] = u
		return nil
	})
	if err == nil {
		cfg.Guard.Audit(auth.Actor{Via: auth.ViaAdmin, User: name}, "created the first administrator")
	} else if err != errExists && ctx.Err() == nil {
		cfg.Logger.Error("cannot create the first administrator", "user", name, "error", err)
	}
}

// listAuth lists one table of the auth state, such as the users, in the API's types and sorted by name.
func listAuth[Entry, View any](ctx context.Context, a *Admin, table func(*auth.State) map[string]Entry,
	view func(string, Entry) View) (list []View, err error) {
	defer a.translate(ctx, &err)
	ctx, cancel := a.readContext(ctx)
	defer cancel()
	s, err := readAuth(ctx, a.cfg.Leaders)
	if err != nil {
		return nil, err
	}
	list = []View{}
	for _, name := range slices.Sorted(maps.Keys(table(s))) {
		list = append(list, view(name, table(s)[name]))
	}
	return list, nil
}

// changeAuth commits an edit with editAuth, and returns the value that the last call of edit returned.
func changeAuth[View any](ctx context.Context, a *Admin, edit func(*auth.State) (View, error)) (view View, err error) {
	defer a.translate(ctx, &err)
	err = editAuth(ctx, a.cfg.Leaders, func(s *auth.State) (err error) {
		view, err = edit(s)
		return err
	})
	return view, err
}

// changeAuthOrCheck is like changeAuth. But if dryRun is true, it only applies edit to a copy of the state and validates the
// result, and commits nothing.
func changeAuthOrCheck[View any](ctx context.Context, a *Admin, dryRun bool, edit func(*auth.State) (View, error)) (view View, err error) {
	if !dryRun {
		return changeAuth(ctx, a, edit)
	}
	defer a.translate(ctx, &err)
	s, err := readAuth(ctx, a.cfg.Leaders)
	if err != nil {
		return view, err
	}
	hadAdministrator := s.HasAdministrator()
	view, err = edit(s)
	return view, cmp.Or(err, checkEdited(s, hadAdministrator, len(s.Encode())))
}

// errMissing and errTaken return the errors for a missing and a duplicate entry. kind is also the name of the CLI command for
// such entries.
func errMissing(kind, name string) error {
	return admin.Errorf(admin.ErrNotFound, "%s %.200q not found; see `posthouse %s ls`", kind, name, kind)
}

func errTaken(kind, name string) error {
	return admin.Errorf(admin.ErrConflict, "%s %q already exists; `posthouse %s set` changes it", kind, name, kind)
}

// assign copies *value to *to, unless value is nil because the request omits the field.
func assign[T any](to, value *T) {
	if value != nil {
		*to = *value
	}
}

// assignPatterns is like assign, and puts address patterns into canonical form.
func assignPatterns(field string, to, patterns *[]string) error {
	if patterns == nil {
		return nil
	}
	*to = nil
	for _, p := range *patterns {
		if err := amqp.CheckPlainAddress(p); err != nil {
			return invalidf("%s: %v", field, err)
		}
		*to = append(*to, amqp.CanonicalAddress(p))
	}
	return nil
}

func usersOf(s *auth.State) map[string]*auth.User { return s.Users }

func userView(name string, u *auth.User) admin.User {
	view := admin.User{Name: name, Roles: append([]string{}, u.Roles...), HasPassword: u.Password != nil, Tokens: len(u.Tokens)}
	for _, v := range u.Passwords() {
		view.Passwords = append(view.Passwords, u.PasswordCredential(v))
	}
	return view
}

// Users lists the users.
func (a *Admin) Users(ctx context.Context) ([]admin.User, error) {
	return listAuth(ctx, a, usersOf, userView)
}

// CreateUser adds a user.
func (a *Admin) CreateUser(ctx context.Context, req admin.CreateUserRequest) (admin.User, error) {
	return changeAuth(ctx, a, func(s *auth.State) (admin.User, error) {
		if err := auth.CheckUserName(req.Name); err != nil {
			return admin.User{}, invalidf("name: %v", err)
		}
		if s.Users[req.Name] != nil {
			return admin.User{}, errTaken("user", req.Name)
		}
		s.Users[req.Name] = auth.NewUser()
		return updateUser(s, req.Name, admin.UpdateUserRequest{Password: &req.Password, Roles: &req.Roles})
	})
}

// UpdateUser changes a user's passwords or roles.
func (a *Admin) UpdateUser(ctx context.Context, req admin.UpdateUserRequest) (admin.User, error) {
	return changeAuthOrCheck(ctx, a, req.DryRun, func(s *auth.State) (admin.User, error) { return updateUser(s, req.Name, req) })
}

func updateUser(s *auth.State, name string, change admin.UpdateUserRequest) (admin.User, error) {
	u := s.Users[name]
	if u == nil {
		return admin.User{}, errMissing("user", name)
	}
	before := *u
	if err := changePasswords(u, change); err != nil {
		return admin.User{}, err
	}
	assign(&u.Roles, change.Roles)
	u.Roles = slices.Compact(slices.Sorted(slices.Values(u.Roles)))
	for _, role := range u.Roles {
		if _, builtIn := auth.BuiltInRole(role); !builtIn && s.Roles[role] == nil {
			return admin.User{}, invalidf("roles: %v", errMissing("role", role))
		}
	}
	view := userView(name, u)
	view.Revokes = revokedPasswords(&before, u)
	return view, nil
}

// DeleteUser removes a user.
func (a *Admin) DeleteUser(ctx context.Context, req admin.DeleteRequest) (admin.User, error) {
	return changeAuthOrCheck(ctx, a, req.DryRun, func(s *auth.State) (admin.User, error) {
		// An empty update changes nothing, but checks that the user exists, and returns the user for the response.
		defer delete(s.Users, req.Name)
		return updateUser(s, req.Name, admin.UpdateUserRequest{})
	})
}

func roleView(name string, r *auth.Role) admin.Role {
	return admin.Role{Name: name, Send: r.Send, Receive: r.Receive, Create: r.Create, CreateQueue: r.CreateQueue, Forward: r.Forward}
}

// Roles lists the roles.
func (a *Admin) Roles(ctx context.Context) ([]admin.Role, error) {
	custom, err := listAuth(ctx, a, func(s *auth.State) map[string]*auth.Role { return s.Roles }, roleView)
	all := []string{"#"}
	return append([]admin.Role{
		{Name: auth.Monitor.String(), BuiltIn: true},
		{Name: auth.Operator.String(), BuiltIn: true},
		{Name: auth.Administrator.String(), BuiltIn: true, Send: all, Receive: all, Create: all, CreateQueue: all, Forward: all},
		{Name: auth.BackupRole, BuiltIn: true},
	}, custom...), err
}

// CreateRole adds a role.
func (a *Admin) CreateRole(ctx context.Context, req admin.CreateRoleRequest) (admin.Role, error) {
	return changeAuth(ctx, a, func(s *auth.State) (admin.Role, error) {
		if s.Roles[req.Name] != nil {
			return admin.Role{}, errTaken("role", req.Name)
		}
		s.Roles[req.Name] = &auth.Role{}
		return updateRole(s, req.Name, admin.UpdateRoleRequest{
			Send: &req.Send, Receive: &req.Receive, Create: &req.Create, CreateQueue: &req.CreateQueue, Forward: &req.Forward,
		})
	})
}

// UpdateRole changes a role's permissions.
func (a *Admin) UpdateRole(ctx context.Context, req admin.UpdateRoleRequest) (admin.Role, error) {
	return changeAuth(ctx, a, func(s *auth.State) (admin.Role, error) {
		return updateRole(s, req.Name, req)
	})
}

func updateRole(s *auth.State, name string, change admin.UpdateRoleRequest) (admin.Role, error) {
	r := s.Roles[name]
	if _, builtIn := auth.BuiltInRole(name); builtIn {
		return admin.Role{}, admin.Errorf(admin.ErrConflict, "the role %q is built in; add another role, and give users both", name)
	} else if r == nil {
		return admin.Role{}, errMissing("role", name)
	}
	err := cmp.Or(
		assignPatterns("send", &r.Send, change.Send),
		assignPatterns("receive", &r.Receive, change.Receive),
		assignPatterns("create", &r.Create, change.Create),
		assignPatterns("create-queue", &r.CreateQueue, change.CreateQueue),
		assignPatterns("forward", &r.Forward, change.Forward),
	)
	if err != nil {
		return admin.Role{}, err
	}
	if err := r.Check(name); err != nil {
		return admin.Role{}, invalidf("%v", err)
	}
	return roleView(name, r), nil
}

// DeleteRole removes a role that no user has.
func (a *Admin) DeleteRole(ctx context.Context, req admin.DeleteRequest) (admin.Role, error) {
	return changeAuthOrCheck(ctx, a, req.DryRun, func(s *auth.State) (admin.Role, error) {
		// An empty update changes nothing, but refuses a missing or built-in role, and returns the role for the response.
		view, err := updateRole(s, req.Name, admin.UpdateRoleRequest{})
		delete(s.Roles, req.Name)
		return view, cmp.Or(err, checkRoleUnused(s, req.Name))
	})
}

func checkRoleUnused(s *auth.State, role string) error {
	for name, u := range s.Users {
		if slices.Contains(u.Roles, role) {
			return admin.Errorf(admin.ErrConflict, "user %q has the role %q; remove it with `posthouse user set` first", name, role)
		}
	}
	return nil
}

func tokenView(user string, t *auth.Token) admin.Token {
	view := admin.Token{ID: t.ID, User: user, Description: t.Description, Created: t.Created}
	if !t.Expires.IsZero() {
		view.Expires = new(t.Expires)
	}
	return view
}

// Tokens lists the API tokens.
func (a *Admin) Tokens(ctx context.Context) ([]admin.Token, error) {
	byUser, err := listAuth(ctx, a, usersOf, func(name string, u *auth.User) (list []admin.Token) {
		for i := range u.Tokens {
			list = append(list, tokenView(name, &u.Tokens[i]))
		}
		return list
	})
	return append([]admin.Token{}, slices.Concat(byUser...)...), err
}

const maxTokenDescription = 200

// maxTokensPerUser keeps the tokens of one user from filling the auth state, whose size is limited to auth.MaxStateBytes.
const maxTokensPerUser = 500

// CreateToken creates an API token.
func (a *Admin) CreateToken(ctx context.Context, req admin.CreateTokenRequest) (admin.Token, error) {
	t, secret := auth.NewToken()
	t.Description, t.Created = strings.TrimSpace(req.Description), time.Now().UTC().Truncate(time.Second)
	if len(t.Description) > maxTokenDescription {
		return admin.Token{}, invalidf("description: has %d bytes; at most %d are allowed", len(t.Description), maxTokenDescription)
	}
	if req.Valid != "" {
		valid, err := model.ParseDuration(req.Valid)
		if err != nil || valid <= 0 {
			return admin.Token{}, invalidf("valid: %q is not a positive duration, such as 90d", req.Valid)
		}
		t.Expires = t.Created.Add(valid)
	}
	return changeAuth(ctx, a, func(s *auth.State) (admin.Token, error) {
		u := s.Users[req.User]
		if u == nil {
			return admin.Token{}, errMissing("user", req.User)
		}
		if len(u.Tokens) >= maxTokensPerUser {
			return admin.Token{}, admin.Errorf(admin.ErrLimitExceeded,
				"user %q has %d API tokens, which is the most allowed; remove expired or unused ones", req.User, len(u.Tokens))
		}
		u.Tokens = append(u.Tokens, t)
		view := tokenView(req.User, &t)
		view.Secret = secret
		return view, nil
	})
}

// DeleteToken revokes an API token.
func (a *Admin) DeleteToken(ctx context.Context, req admin.DeleteTokenRequest) (admin.Token, error) {
	return changeAuthOrCheck(ctx, a, req.DryRun, func(s *auth.State) (admin.Token, error) {
		user, t := s.FindToken(req.ID)
		if t == nil {
			return admin.Token{}, errMissing("token", auth.RedactToken(req.ID))
		}
		view := tokenView(user, t)
		s.Users[user].Tokens = slices.DeleteFunc(s.Users[user].Tokens, func(t auth.Token) bool { return t.ID == req.ID })
		return view, nil
	})
}

func grantView(name string, g *auth.Grant) admin.RouterGrant {
	return admin.RouterGrant{Name: name, Interior: g.Interior, Users: g.Users, Addresses: g.Addresses}
}

// RouterGrants lists the grants. A grant says which users and addresses a router that is not a cluster member may serve.
func (a *Admin) RouterGrants(ctx context.Context) ([]admin.RouterGrant, error) {
	return listAuth(ctx, a, func(s *auth.State) map[string]*auth.Grant { return s.Routers }, grantView)
}

// checkNewGrant refuses a grant that would have no effect.
func (a *Admin) checkNewGrant(name string) error {
	switch {
	case a.cfg.Guard.TrustsAll():
		return admin.Errorf(admin.ErrConflict,
			"a grant would limit nothing, because this node trusts every router that connects; set cluster.tls on all nodes first")
	case a.cfg.Guard.Trusts(name):
		return invalidf("name: %s is a cluster member, which no grant limits", name)
	}
	return nil
}
