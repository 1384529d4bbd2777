package auth

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/go-jose/go-jose/v4/jwt"
)

// ErrJWTNeedsTLS is the error for a JWT that was sent without TLS.
var ErrJWTNeedsTLS = errors.New("an issuer's token is accepted only over TLS")

// AmbiguousUserError means that the client must name a user, because its valid token matches the User.Logins of several users.
type AmbiguousUserError struct {
	Users []string // sorted
}

func (e *AmbiguousUserError) Error() string {
	return fmt.Sprintf("the token matches several users (%.1000s); name one", strings.Join(e.Users, ", "))
}

// JWT logs the client in with a token from an Issuer (an identity provider). Each user's User.Logins say which tokens may log in
// as that user. If user is empty, JWT chooses the user that the token matches, and returns an *AmbiguousUserError if several
// users match. Errors give the precise reason, and never contain the token. The caller must require TLS.
func (l *Login) JWT(user, token string) error {
	if err := l.begin(user); err != nil {
		return err
	}
	s := l.guard.State()
	signed, err := l.verifySignature(s.Issuers, token)
	if err != nil {
		return err
	}
	// Several issuers may have verified the token, if they share a URL and keys. Choose the one whose audience the token names.
	// If there is none, choose the first, so that checkClaims reports the wrong audience.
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

// IDToken is like JWT, but checks the ID token that the console has received from its issuer. The token must have the console's
// client ID as its audience, and must carry the nonce of the console's sign-in request.
//
// If the token is valid, but lacks a claim that could change the result, IDToken calls userInfo. If that fails, IDToken logs a
// warning, and the token's own claims decide.
func (l *Login) IDToken(user, token, nonce string, userInfo UserInfoFunc) error {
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
	if l.jwt.needsUserInfo(s, user) {
		if err := l.jwt.addUserInfo(userInfo); err != nil {
			l.guard.auditFor(l.actor).Warn("cannot use the issuer's UserInfo, so only the ID token's claims count", "error", err)
		}
		l.actor.Name = l.jwt.readableName()
	}
	return l.chooseUser(s, user)
}

// keepVerified returns the candidates whose key has signed the token, with the claims filled in. Each candidate is one key of one
// issuer. Like password hashing, verification needs a slot of the semaphore Guard.hashing, so that forged tokens cannot occupy
// every core.
func (l *Login) keepVerified(encoded string, candidates []*signedToken) (signed []*signedToken, _ error) {
	if len(candidates) == 0 {
		return nil, nil // The token names an unknown key. Such logins are not throttled, so a flood of them must not queue for slots.
	}
	line := l.knownName() + " (token)"
	if l.guard.failures.observe(Source(l.actor.Remote), l.actor.User, false) != nil {
		// Many logins under this name have failed from the client's address, so this token may be forged. Guard.hashing keeps one
		// queue per name, and serves the queues round-robin. Wait in a separate queue, so as not to delay the same user's valid
		// tokens from other addresses.
		line += " (failing)"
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
		// token.Claims above has verified the signature without decoding the claims, so it is safe to decode them here.
		if token.UnsafeClaimsWithoutVerification(&t.standard, &t.claims) != nil {
			return nil, errMalformedJWT
		}
		t.header = token.Headers[0]
		signed = append(signed, t)
	}
	return signed, nil
}

// identify records the token and its holder, so that the audit log names the holder even if the login fails.
func (l *Login) identify(t *signedToken) {
	l.jwt = t
	l.actor.Issuer = t.issuerName
	l.actor.Subject = t.standard.Subject
	l.actor.Name = t.readableName()
}

func (l *Login) chooseUser(s *State, user string) error {
	if user == "" {
		var bound []string
		for name, u := range s.Users {
			if l.jwt.isBoundTo(u) {
				bound = append(bound, name)
			}
		}
		if len(bound) == 0 {
			return errors.New("the token is valid, but matches no user's logins; " + l.jwt.explainMismatch(s))
		}
		if len(bound) > 1 {
			slices.Sort(bound)
			return &AmbiguousUserError{Users: bound}
		}
		user = bound[0]
	}
	if !l.jwt.isBoundTo(s.Users[user]) {
		return errors.New("the token is valid, but the user is unknown or has no login that matches it; " + l.jwt.explainMismatch(s))
	}
	l.actor.User = user
	l.user = s.Users[user]
	return nil
}

// withTokenHint adds the likely cause to err if a client has tried a password for a user who can log in only with JWTs. For
// example, Qpid JMS prefers SCRAM to PLAIN, and so uses the JWT as a SCRAM password. The result is only for the log, because the
// hint reveals that the user exists.
func (l *Login) withTokenHint(err error) error {
	onlyTokens := l.user != nil && l.user.Password == nil && len(l.user.Logins) > 0
	if l.triedPassword && onlyTokens {
		return fmt.Errorf("%w; the user has no password, and a token must be a JWT that is sent with SASL PLAIN or as Bearer", err)
	}
	return err
}

// Lifetime returns how long a session that begins now may last after this successful login: until the JWT expires, but at least
// for Issuer.MinSession. It returns false if the login did not use a JWT.
func (l *Login) Lifetime() (time.Duration, bool) {
	if l.jwt == nil {
		return 0, false
	}
	const longest = 10 * 365 * 24 * time.Hour // caps the result, so that callers can add to it without overflow
	untilExpiry := time.Until(l.jwt.standard.Expiry.Time())
	return min(max(untilExpiry, l.jwt.issuer.MinSession), longest), true
}
