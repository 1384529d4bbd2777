package console

import (
	"context"
	"crypto/sha256"
	"fmt"
	"slices"
	"strings"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/loss"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// usersPage is the data of users.html.
type usersPage struct {
	Users     []admin.User // the users that match the search
	MoreUsers int
	Roles     []admin.Role
	Tokens    []admin.Token

	// User and Role fill the page's two forms. Each holds either the entry that the URL selects for editing, or the input of a
	// submission that has failed.
	User admin.User
	Role admin.Role
	// UserBefore and RoleBefore are hashes (fingerprints) of the stored user and role. A form submits its hash in the field
	// "before", so that checkUnchanged can detect someone else's edit.
	UserBefore, RoleBefore string
}

// Has reports whether the user in the form has the given role.
func (p *usersPage) Has(role string) bool { return slices.Contains(p.User.Roles, role) }

func loadUsers(r *request) (_ any, err error) {
	if err := r.checkQuorum(); err != nil {
		return nil, err
	}
	p := &usersPage{}
	if p.Users, err = r.api.Users(r.ctx); err != nil {
		return nil, err
	}
	if p.Roles, err = r.api.Roles(r.ctx); err != nil {
		return nil, err
	}
	if p.Tokens, err = r.api.Tokens(r.ctx); err != nil {
		return nil, err
	}
	if i := slices.IndexFunc(p.Users, func(u admin.User) bool { return u.Name == r.Query("user") }); i >= 0 {
		p.User, p.UserBefore = p.Users[i], fingerprint(p.Users[i].Name, p.Users[i].Roles)
	}
	if i := slices.IndexFunc(p.Roles, func(x admin.Role) bool { return x.Name == r.Query("role") }); i >= 0 {
		p.Role, p.RoleBefore = p.Roles[i], roleFingerprint(p.Roles[i])
	}
	switch action := r.Form("action"); {
	case r.Error == errStaleForm: // keep the stored values, and discard the stale input
	case action == "add-user", action == "update-user":
		p.User = admin.User{Name: r.Form("name"), Roles: r.http.PostForm["roles"]}
	case action == "add-role", action == "update-role":
		p.Role = admin.Role{Name: r.Form("name"), Send: r.lines("send"), Receive: r.lines("receive"), Create: r.lines("create"),
			CreateQueue: r.lines("create-queue"), Forward: r.lines("forward")}
	}
	search := strings.ToLower(strings.TrimSpace(r.Query("q")))
	p.Users = slices.DeleteFunc(p.Users, func(u admin.User) bool { return !strings.Contains(strings.ToLower(u.Name), search) })
	p.MoreUsers = max(len(p.Users)-maxRows, 0)
	p.Users = p.Users[:len(p.Users)-p.MoreUsers]
	return p, nil
}

// errStaleForm refuses a form whose user or role has changed since the page was loaded. Otherwise a stale form could restore a
// permission that someone has revoked in the meantime.
var errStaleForm = admin.Errorf(admin.ErrConflict,
	"nothing was saved, because someone else has changed this entry; the form now shows its current values")

func fingerprint(name string, lists ...[]string) string {
	return fmt.Sprintf("%.16x", sha256.Sum256(fmt.Appendf(nil, "%q%q", name, lists)))
}

func roleFingerprint(x admin.Role) string {
	return fingerprint(x.Name, x.Send, x.Receive, x.Create, x.CreateQueue, x.Forward)
}

// checkUnchanged returns errStaleForm if the edited user or role has changed since the page was loaded, so that no current entry
// has the fingerprint that the form submitted.
func checkUnchanged[T any](r *request, list func(context.Context) ([]T, error), fingerprintOf func(T) string) error {
	all, err := list(r.ctx)
	if err == nil && !slices.ContainsFunc(all, func(x T) bool { return fingerprintOf(x) == r.Form("before") }) {
		return errStaleForm
	}
	return err
}

// lines returns the non-empty lines of a form field. The result is never nil.
func (r *request) lines(name string) []string {
	lines := []string{}
	for line := range strings.Lines(r.Form(name)) {
		if line = strings.TrimSpace(line); line != "" {
			lines = append(lines, line)
		}
	}
	return lines
}

func (r *request) nameRef() admin.NameRef { return admin.NameRef{Name: r.Form("name")} }

// confirmRemoval returns a preview that asks whether to remove the thing that the form names.
func confirmRemoval(verb, thing string, effects ...string) func(*request) (*confirmation, error) {
	return func(r *request) (*confirmation, error) {
		return &confirmation{
			Question: verb + " the " + thing + " " + r.Form("name") + "?", Effects: effects, Button: verb + " " + thing, Destructive: true,
		}, nil
	}
}

func (r *request) userUpdate() admin.UpdateUserRequest {
	req := admin.UpdateUserRequest{NameRef: r.nameRef(), Roles: new(append([]string{}, r.http.PostForm["roles"]...))}
	if password := r.Form("password"); password != "" {
		req.Password = &password
	}
	return req
}

func previewUserUpdate(r *request) (*confirmation, error) {
	closed, err := loss.OfUserUpdate(r.ctx, r.api, r.userUpdate())
	return &confirmation{
		Question: "Change the password of " + r.Form("name") + "?", Effects: sentences(closed), Button: "Change password",
		Destructive: true, Unneeded: len(closed) == 0,
	}, err
}

var userActions = map[string]action{
	"add-user": {next: "users", run: func(r *request) (string, error) {
		u, err := r.api.CreateUser(r.ctx, admin.CreateUserRequest{
			Name: strings.TrimSpace(r.Form("name")), Password: r.Form("password"), Roles: r.http.PostForm["roles"],
		})
		return "Added the user " + u.Name + ".", err
	}},
	"update-user": {preview: previewUserUpdate, next: "users", run: func(r *request) (string, error) {
		if err := checkUnchanged(r, r.api.Users, func(u admin.User) string { return fingerprint(u.Name, u.Roles) }); err != nil {
			return "", err
		}
		u, err := r.api.UpdateUser(r.ctx, r.userUpdate())
		return "Updated the user " + u.Name + ".", err
	}},
	"remove-user": {
		preview: func(r *request) (*confirmation, error) {
			if _, err := r.api.DeleteUser(r.ctx, admin.DeleteRequest{Name: r.Form("name"), DryRun: true}); err != nil {
				return nil, err
			}
			return confirmRemoval("Remove", "user", "Closes its connections and revokes its tokens.", "Keeps its durable subscriptions.")(r)
		},
		next: "users", run: func(r *request) (string, error) {
			u, err := r.api.DeleteUser(r.ctx, admin.DeleteRequest{Name: r.Form("name")})
			return "Removed the user " + u.Name + ".", err
		},
	},
	"add-role": {next: "users", run: func(r *request) (string, error) {
		role, err := r.api.CreateRole(r.ctx, admin.CreateRoleRequest{
			Name: strings.TrimSpace(r.Form("name")), Send: r.lines("send"), Receive: r.lines("receive"), Create: r.lines("create"),
			CreateQueue: r.lines("create-queue"), Forward: r.lines("forward"),
		})
		return "Added the role " + role.Name + ".", err
	}},
	"update-role": {next: "users", run: func(r *request) (string, error) {
		if err := checkUnchanged(r, r.api.Roles, roleFingerprint); err != nil {
			return "", err
		}
		role, err := r.api.UpdateRole(r.ctx, admin.UpdateRoleRequest{
			NameRef: r.nameRef(), Send: new(r.lines("send")), Receive: new(r.lines("receive")), Create: new(r.lines("create")),
			CreateQueue: new(r.lines("create-queue")), Forward: new(r.lines("forward")),
		})
		return "Updated the role " + role.Name + ". Links that it no longer permits are detached.", err
	}},
	"remove-role": {
		preview: confirmRemoval("Remove", "role", "This succeeds only if no user has the role."),
		next:    "users", run: func(r *request) (string, error) {
			role, err := r.api.DeleteRole(r.ctx, admin.DeleteRequest{Name: r.Form("name")})
			return "Removed the role " + role.Name + ".", err
		},
	},
	"revoke-token": {
		preview: confirmRemoval("Revoke", "token", "Requests and console sessions that use it are refused from now on."),
		next:    "users", run: func(r *request) (string, error) {
			t, err := r.api.DeleteToken(r.ctx, admin.DeleteTokenRequest{ID: r.Form("name")})
			return "Revoked the token " + t.ID + ".", err
		},
	},
}
