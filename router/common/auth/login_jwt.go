package auth

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/go-jose/go-jose/v4/jwt"
)

// ErrJWTNeedsTLS refuses a token that was sent in the clear.
var ErrJWTNeedsTLS = errors.New("an issuer's token is accepted only over TLS")

// AmbiguousUserError means that a valid token is bound to several users, and that the client has named none.
type AmbiguousUserError struct {
	Users []string // sorted
}

func (e *AmbiguousUserError) Error() string {
	return fmt.Sprintf("the token matches several users (%.1000s); name one", strings.Join(e.Users, ", "))
}

// JWT checks an issuer's token. If user is empty, it is the one user to whom the token is bound; several cause an
// *AmbiguousUserError. Errors give the precise reason, and never contain the token. The caller must require TLS.
func (l *Login) JWT(user, token string) error {
	if err := l.begin(user); err != nil {
		return err
	}
	s := l.guard.State()
	signed, err := l.verifySignature(s.Issuers, token)
	if err != nil {
		return err
	}
	// Issuers with the same URL and keys differ in their audience. If none fits, the first explains the refusal.
	fitting := slices.IndexFunc(signed, func(t *signedToken) bool { return t.standard.Audience.Contains(t.issuer.Audience) })
	l.identify(signed[max(fitting, 0)])
	if err := l.jwt.checkClaims(l.jwt.issuer.Audience); err != nil {
		return err
	}
	if l.actor.Via == ViaAdmin {
		lifetime, _ := l.Lifetime()
		l.jwt.requestDeadline = time.Now().Add(lifetime + clockSkew)
	}
	return l.chooseUser(s, user)
}

// IDToken is JWT for the ID token that the console has received from its issuer. Its audience must be the console's
// client, and its nonce that of the console's request.
func (l *Login) IDToken(user, token, nonce string) error {
	if err := l.begin(user); err != nil {
		return err
	}
	s := l.guard.State()
	name, issuer := s.ConsoleIssuer()
	if issuer == nil {
		return errors.New("no issuer has a console client")
	}
	signed, err := l.verifySignature(map[string]*Issuer{name: issuer}, token)
	if err != nil {
		return err
	}
	l.identify(signed[0])
	l.jwt.consoleClient = issuer.Console.ID
	if err := l.jwt.checkIDToken(nonce); err != nil {
		return err
	}
	return l.chooseUser(s, user)
}

// keepVerified returns the candidates whose key has signed the token, with their claims. It takes turns with the password
// hashes, so that forged tokens cannot occupy every core.
func (l *Login) keepVerified(encoded string, candidates []*signedToken) (signed []*signedToken, _ error) {
	if len(candidates) == 0 {
		return nil, nil // an unknown key counts as no failure, so it must not get a place in the line
	}
	line := l.knownName() + " (token)"
	if l.guard.failures.observe(Source(l.actor.Remote), l.actor.User, false) != nil {
		line += " (failing)" // forgeries from elsewhere must not fill the line of valid tokens
	}
	l.reportProgress(Hashing)
	defer l.reportProgress(Named)
	release, err := l.guard.hashing.Acquire(l.ctx, line)
	if err != nil {
		return nil, ErrBusy
	}
	defer release()
	token, err := jwt.ParseSigned(encoded, signatureAlgorithms)
	if err != nil {
		return nil, errMalformedJWT
	}
	for _, t := range candidates {
		allowsAlgorithm := t.key.Algorithm == "" || t.key.Algorithm == token.Headers[0].Algorithm
		if !allowsAlgorithm || token.Claims(t.key.Key) != nil {
			continue
		}
		// Without a destination, Claims has only verified the signature.
		if token.UnsafeClaimsWithoutVerification(&t.standard, &t.claims) != nil {
			return nil, errMalformedJWT
		}
		t.header = token.Headers[0]
		signed = append(signed, t)
	}
	return signed, nil
}

// identify notes who holds the token, so that a refusal names them too.
func (l *Login) identify(t *signedToken) {
	l.jwt = t
	l.actor.Issuer = t.issuerName
	l.actor.Subject = t.standard.Subject
	l.actor.Name = t.readableName()
}

func (l *Login) chooseUser(s *State, user string) error {
	remedy := "an administrator can bind it to a user"
	if l.jwt.text("email") != "" && !emailIsVerified(l.jwt.claims) {
		remedy += ", but not by its email, because email_verified is not true"
	}
	if user == "" {
		var bound []string
		for name, u := range s.Users {
			if l.jwt.isBoundTo(u) {
				bound = append(bound, name)
			}
		}
		if len(bound) == 0 {
			return errors.New("the token is valid, but matches no user's logins; " + remedy)
		}
		if len(bound) > 1 {
			slices.Sort(bound)
			return &AmbiguousUserError{Users: bound}
		}
		user = bound[0]
	}
	if !l.jwt.isBoundTo(s.Users[user]) {
		return errors.New("the token is valid, but the user is unknown or has no login that matches it; " + remedy)
	}
	l.actor.User = user
	l.user = s.Users[user]
	return nil
}

// withTokenHint adds the likely cause to the failed password login of a user who has only tokens: Qpid JMS, for one, prefers
// SCRAM. The result is only for the log, because it reveals that the user exists.
func (l *Login) withTokenHint(err error) error {
	onlyTokens := l.user != nil && l.user.Password == nil && len(l.user.Logins) > 0
	if l.triedPassword && onlyTokens {
		return fmt.Errorf("%w; the user has no password, and a token must be a JWT that is sent with SASL PLAIN or as Bearer", err)
	}
	return err
}

// Lifetime returns how long a session may last that begins now with this successful login: until its JWT expires, and at
// least the issuer's MinSession. It returns false for other credentials.
func (l *Login) Lifetime() (time.Duration, bool) {
	if l.jwt == nil {
		return 0, false
	}
	const longest = 10 * 365 * 24 * time.Hour // callers may add to the result without overflow
	untilExpiry := time.Until(l.jwt.standard.Expiry.Time())
	return min(max(untilExpiry, l.jwt.issuer.MinSession), longest), true
}
