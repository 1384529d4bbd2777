package auth

import (
	"crypto/sha256"
	"encoding/hex"
	"slices"
)

// Passwords returns the verifiers of the user's passwords: none, only Password, or Password and OldPassword.
func (u *User) Passwords() []*Verifier {
	return slices.DeleteFunc([]*Verifier{u.Password, u.OldPassword}, func(v *Verifier) bool { return v == nil })
}

// FindPassword returns the user's verifier that matches a password, or nil. It hashes the password at most once.
func (u *User) FindPassword(password string) *Verifier { return findVerifier(u.Passwords(), password) }

// Accepts reports whether v is one of the user's verifiers.
func (u *User) Accepts(v *Verifier) bool {
	return slices.ContainsFunc(u.Passwords(), func(own *Verifier) bool { return *own == *v })
}

// PasswordCredential returns a name for the user's password with verifier v, such as "password 5f0c91ab". The name is safe to
// log.
func (u *User) PasswordCredential(v *Verifier) string {
	// Include the user's ID, which is secret. Without the ID, a reader of the log could test password guesses offline, by
	// computing this name for each guess. The salt does not prevent that, because SCRAM reveals the salt to anyone.
	sum := sha256.Sum256(slices.Concat([]byte(u.ID), v.data[:]))
	return "password " + hex.EncodeToString(sum[:4])
}
