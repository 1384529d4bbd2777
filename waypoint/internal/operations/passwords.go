package operations

import (
	"errors"
	"fmt"

	"github.com/posthouse/posthouse/router/common/auth"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// This file changes users' passwords, which the cluster stores as verifiers (salted keys). During a rotation a user has two valid
// passwords: the current one, and the old one until an operator retires it.
//
// When a request sets a password that the user already has, the existing verifier is kept. Replacing the verifier would
// disconnect the clients that logged in with that password.
//
// A password can also come from a manifest, the document of desired settings that Admin.Apply takes. Instead of a value, a
// manifest may say "keep" (admin.Secret.Keep), which keeps the password that the cluster has.

// changePasswords applies the password fields of req to u.
func changePasswords(u *auth.User, req admin.UpdateUserRequest) error {
	setsPassword := req.Password != nil && *req.Password != ""
	if req.KeepOldPassword && !setsPassword {
		return invalidf("keepOldPassword: needs a new password; supply one")
	}
	if req.RetireOldPassword {
		u.OldPassword = nil
	}
	if setsPassword {
		return setPassword(u, *req.Password, req.KeepOldPassword)
	}
	if req.Password != nil {
		u.Password, u.OldPassword = nil, nil
	}
	return nil
}

// setPassword sets the user's current password. With keepOld, the replaced password stays valid.
func setPassword(u *auth.User, password string, keepOld bool) (err error) {
	var old *auth.Verifier
	if keepOld {
		old = u.Password
	}
	current := u.FindPassword(password)
	switch {
	case current == nil && keepOld && u.OldPassword != nil:
		return admin.Errorf(admin.ErrConflict, "the user has two passwords already; first run `posthouse user retire-password`")
	case current == nil:
		if current, err = auth.NewVerifierWithSaltOf(old, password); err != nil {
			return invalidf("password: %v", err)
		}
	case current == u.Password && keepOld:
		// The password is already current, so the request is a retry. Change nothing, or the current password would overwrite the
		// old one.
		return nil
	}
	u.Password, u.OldPassword = current, old
	return nil
}

// revokedPasswords returns the names (auth.User.PasswordCredential) of the passwords that are valid before a change to the user,
// but not after.
func revokedPasswords(before, after *auth.User) (credentials []string) {
	for _, v := range before.Passwords() {
		if !after.Accepts(v) {
			credentials = append(credentials, before.PasswordCredential(v))
		}
	}
	return credentials
}

// planPasswords gives u exactly the passwords that the manifest lists for the user.
func (p *plan) planPasswords(u *auth.User, wanted admin.ManifestUser) (err error) {
	current := existingVerifier(u, wanted.Password, u.Password)
	old := existingVerifier(u, wanted.OldPassword, u.OldPassword)
	replacesPassword := u.Password != nil && current != u.Password && wanted.Password.Value != ""
	if replacesPassword && wanted.OldPassword.Keep {
		return errors.New("old-password: no value is given, so the new password would revoke the current one; " +
			"supply the current one here, or remove the field")
	}
	if current == nil {
		if current, err = p.newVerifier("password", wanted.Password, old); err != nil {
			return err
		}
	}
	// A manifest that was exported during a rotation says "old-password: keep", and must still be accepted after the old password
	// is retired. So skip newVerifier in that case, which would fail because there is nothing to keep.
	if old == nil && !wanted.OldPassword.Keep {
		if old, err = p.newVerifier("old-password", wanted.OldPassword, current); err != nil {
			return err
		}
	}
	if current == nil && old != nil {
		return errors.New("old-password: the user has no password; add that field, or remove this one")
	}
	// The same value in both fields means that there is no old password. This lets a manifest that is filled in from a secret
	// store always have both fields, even between rotations.
	sameValue := wanted.Password.Value != "" && wanted.Password == wanted.OldPassword
	if sameValue || old == current {
		old = nil
	}
	u.Password, u.OldPassword = current, old
	return nil
}

// existingVerifier returns the verifier that u already has for a password in the manifest, or nil. For "keep", it returns
// current, which is the verifier that u now has in that field (password or old-password).
func existingVerifier(u *auth.User, secret admin.Secret, current *auth.Verifier) *auth.Verifier {
	switch {
	case secret.Keep:
		return current
	case secret.Value == "":
		return nil
	}
	return u.FindPassword(secret.Value)
}

// newVerifier derives a verifier for a password of the manifest for which existingVerifier found none. "keep" is therefore an
// error. newVerifier returns nil if the manifest omits the field. other is the verifier of the user's other password, or nil. The
// new verifier reuses that salt, because a SCRAM login announces only one salt.
func (p *plan) newVerifier(field string, secret admin.Secret, other *auth.Verifier) (*auth.Verifier, error) {
	switch {
	case secret.Keep:
		return nil, errNothingToKeep(field)
	case secret.Value == "":
		return nil, nil
	}
	if err := auth.CheckPassword(secret.Value); err != nil {
		return nil, fmt.Errorf("%s: %w", field, err)
	}
	if p.req.DryRun {
		// Return a placeholder. A dry run only needs to know that the verifier is new, and deriving a verifier takes
		// milliseconds.
		return new(auth.Verifier), nil
	}
	return auth.NewVerifierWithSaltOf(other, secret.Value)
}
