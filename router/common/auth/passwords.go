package auth

import (
	"crypto/sha256"
	"encoding/hex"
	"slices"
)

// Passwords returns the verifiers of the user's passwords: none, the current one, or the current and the old one.
func (u *User) Passwords() []*Verifier {
	return slices.DeleteFunc([]*Verifier{u.Password, u.OldPassword}, func(v *Verifier) bool { return v == nil })
}

// FindPassword returns the user's verifier that matches a password, or nil. It hashes the password at most once.
func (u *User) FindPassword(password string) *Verifier { return findVerifier(u.Passwords(), password) }

// Accepts reports whether v is one of the user's verifiers.
func (u *User) Accepts(v *Verifier) bool {
	return slices.ContainsFunc(u.Passwords(), func(own *Verifier) bool { return *own == *v })
}

// PasswordCredential returns the name of one of the user's passwords, such as "password 5f0c91ab". It may be logged.
func (u *User) PasswordCredential(v *Verifier) string {
	// SCRAM tells anyone the salt. Without the user's secret ID, a reader of the name could test guesses against it.
	sum := sha256.Sum256(slices.Concat([]byte(u.ID), v.data[:]))
	return "password " + hex.EncodeToString(sum[:4])
}
