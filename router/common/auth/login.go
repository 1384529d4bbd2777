package auth

import (
	"cmp"
	"context"
	"crypto/x509"
	"errors"
	"strings"
	"sync"
	"time"
)

// The errors of a login. None of these errors reveals whether a user exists.
var (
	ErrCredentials = errors.New("unknown user or wrong password")
	ErrToken       = errors.New("the API token is unknown, revoked or expired")
	ErrBusy        = errors.New("too many logins are waiting, usually because many from this address fail; try again")
	ErrNoState     = errors.New("this node has not received the cluster's users yet; its /readyz and its log say why")
)

// ErrPasswordChanged is the result of Login.Revoked if the user can still log in, but only with another password.
var ErrPasswordChanged = errors.New("the user's password has changed; log in with the new one")

// Login is one attempt to authenticate. First check one credential, with one of the methods Password, Verifiers (for SCRAM),
// Token, JWT, IDToken and Certificate. Then pass the result to Finish. Each of these methods may block for several seconds. A
// Login is not safe for concurrent use until Finish has returned.
type Login struct {
	guard    *Guard
	ctx      context.Context // cancels the login's waits
	actor    Actor
	user     *User     // the user at the time of the login; nil if unknown or anonymous
	password *Verifier // the verifier that the client's password has matched
	serial   string    // the serial number of the client's certificate
	token    string    // the ID of the API token that the client has presented
	delayed  bool      // the login has been delayed because of earlier failures

	chains        [][]*x509.Certificate // the verified chains of the client's TLS certificate, if any
	triedPassword bool
	jwt           *signedToken // set once the signature is verified, even if the login then fails
}

// Login is like LoginContext, but the login cannot be canceled.
func (g *Guard) Login(via, remote string) *Login {
	return g.LoginContext(context.Background(), via, remote)
}

// LoginContext begins a login from the network address remote. via is ViaAMQP or ViaAdmin. If ctx ends while the login waits, the
// login fails with ErrBusy.
func (g *Guard) LoginContext(ctx context.Context, via, remote string) *Login {
	return &Login{guard: g, ctx: ctx, actor: Actor{Via: via, Remote: remote}}
}

// Progress is the stage that a login has reached.
type Progress uint8

// The values of Progress.
const (
	Named     Progress = iota // the client has named a user
	Hashing                   // A password or JWT is being verified, or is queued for that. The stage then reverts to Named.
	Succeeded                 // the client has logged in
)

type progressKey struct{}

// WithProgress returns a context that makes LoginContext report each stage of the login to a callback. The callback gets the
// user's name, or "" if there is no such user.
func WithProgress(ctx context.Context, report func(user string, progress Progress)) context.Context {
	return context.WithValue(ctx, progressKey{}, report)
}

func (l *Login) reportProgress(progress Progress) {
	if report, ok := l.ctx.Value(progressKey{}).(func(string, Progress)); ok {
		report(l.knownName(), progress)
	}
}

// Actor identifies the client that has logged in, or has tried to log in.
func (l *Login) Actor() Actor { return l.actor }

// CredentialSeparator separates the parts of Login.Credential.
const CredentialSeparator = ", "

// Credential names the credentials that a successful login has presented: "password 5f0c91ab", "certificate SERIAL", "token ID"
// or "issuer NAME". A certificate may follow any other credential, after CredentialSeparator. The result reveals no secret, and
// is empty if the client has presented nothing.
func (l *Login) Credential() string {
	var parts []string
	switch {
	case l.password != nil:
		parts = append(parts, l.user.PasswordCredential(l.password))
	case l.jwt != nil:
		parts = append(parts, "issuer "+l.jwt.issuerName)
	case l.token != "":
		parts = append(parts, "token "+l.token)
	}
	if l.serial != "" {
		parts = append(parts, CertificateCredential(l.serial))
	}
	return strings.Join(parts, CredentialSeparator)
}

// begin records the user name that the client claims, and looks up the user. It returns ErrNoState if this node cannot check the
// user's credentials yet.
func (l *Login) begin(user string) error {
	l.actor.User = user
	s, err := l.guard.awaitState(l.ctx, user)
	if err != nil {
		return err
	}
	l.user = s.Users[user]
	l.reportProgress(Named)
	return nil
}

// Verifiers returns the verifiers against which the caller checks a user's SCRAM proof. The caller must pass the matching
// verifier to Login.Proved.
//
// A user has up to two passwords, the current and the old one. The result always has two verifiers, with the same salt, so that
// the time a failure takes reveals nothing about the user. If the user is unknown or has no password, both are decoys, which
// match no password.
func (l *Login) Verifiers(user string) ([]*Verifier, error) {
	if err := l.begin(user); err != nil {
		return nil, err
	}
	l.triedPassword = true
	decoy := decoyVerifier(l.guard.State().Key, user)
	if l.user == nil || l.user.Password == nil {
		return []*Verifier{decoy, decoy}, nil
	}
	return []*Verifier{l.user.Password, cmp.Or(l.user.OldPassword, l.user.Password)}, nil
}

// Proved records which of the Verifiers the client's proof has matched.
func (l *Login) Proved(v *Verifier) { l.password = v }

// Password checks a user's password.
func (l *Login) Password(user, password string) error {
	verifiers, err := l.Verifiers(user)
	if err != nil {
		return err
	}
	// If many logins under this name have failed from the client's address, the login is delayed (see delay.go). Delay before
	// hashing, so that the delay also limits the CPU time that a password guesser can use.
	if err := l.delay(false); err != nil {
		return err
	}
	name := l.knownName()
	if l.delayed {
		// The semaphore Guard.hashing serves names round-robin. Queue a delayed login under a separate name, so that a guesser's
		// attempts do not queue ahead of the real user's logins.
		name += " (failing)"
	}
	l.reportProgress(Hashing)
	defer l.reportProgress(Named)
	release, err := l.guard.hashing.Acquire(l.ctx, name)
	if err != nil {
		return ErrBusy
	}
	defer release()
	l.password = findVerifier(verifiers, password)
	if l.password == nil {
		return ErrCredentials
	}
	return nil
}

// Token checks an API token.
func (l *Login) Token(secret string) error {
	s, err := l.guard.awaitState(l.ctx, "")
	if err != nil {
		return err
	}
	user, t := s.FindToken(tokenID(secret))
	if t == nil || !t.matches(secret) {
		user, t = "", nil
	}
	if err := l.begin(user); err != nil {
		return err
	}
	if t == nil || l.user == nil || t.expired() {
		return ErrToken
	}
	l.token = t.ID
	return nil
}

func (t *Token) expired() bool { return !t.Expires.IsZero() && time.Now().After(t.Expires) }

// Certificate checks that a verified client certificate names an existing user and has not been revoked. serial is the result of
// Serial for the certificate.
func (l *Login) Certificate(user, serial string) error {
	if err := l.begin(user); err != nil {
		return err
	}
	if l.user == nil {
		return errors.New("the certificate names no user of this cluster")
	}
	l.serial = serial
	return l.checkCertificate()
}

// Finish completes the login. err is the result of the credential check, and Finish returns the final result for the client. It
// counts and logs a failure. It also delays the answer if too many logins under this user name have failed from the client's
// source (IP address or IPv6 /64); see delay.go.
func (l *Login) Finish(err error) error {
	anonymous := err == nil && l.user == nil
	unchecked := errors.Is(err, ErrNoState) || errors.Is(err, ErrBusy)
	// Honest JWT logins often fail because the token has expired or the issuer has a new key. That must not slow down other
	// clients at the same source. So a JWT with a valid signature or an unknown key is exempt from throttling.
	exemptFromDelay := l.jwt != nil || errors.Is(err, ErrUnknownKey)
	if !anonymous && !unchecked && !exemptFromDelay {
		if busy := l.delay(err != nil); busy != nil {
			err = busy // Hide the real result, or a guesser could learn it without waiting for the delay.
		}
	}
	if err == nil {
		err = l.Revoked() // the State may have changed while the login waited
	}
	if err != nil {
		l.guard.LoginFailed(l.actor, l.withTokenHint(err))
		return err
	}
	// Log only AMQP logins. The admin API has a login for every request, and audits the requests themselves.
	if !anonymous && l.actor.Via == ViaAMQP {
		record := l.guard.Note
		if l.guard.recent.add(l.actor.User) {
			// This is the user's first login in the current hour, so bypass the log's rate limit. Otherwise the record could be
			// dropped when many clients reconnect at once.
			record = l.guard.Audit
		}
		record(l.actor, "logged in", "credential", l.Credential())
	}
	l.reportProgress(Succeeded)
	return nil
}

// recentUsers is the set of users who have logged in recently. The set is emptied every hour, so that removed users do not
// accumulate.
type recentUsers struct {
	mu    sync.Mutex
	names map[string]bool
	since time.Time
}

// add adds a user to the set, and reports whether the user was new.
func (r *recentUsers) add(user string) bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	if time.Since(r.since) >= time.Hour {
		r.names = map[string]bool{}
		r.since = time.Now()
	}
	isNew := !r.names[user]
	r.names[user] = true
	return isNew
}

// LoginFailed records a failed login in the metrics and the audit log. Unlike Finish, it does not throttle. Call it directly only
// if the failure cannot be a password guess, as when a request has no credentials.
func (g *Guard) LoginFailed(a Actor, reason error) {
	if errors.Is(reason, ErrNoState) {
		return // not the client's fault
	}
	g.failedLogins.WithLabelValues(a.Via).Inc()
	g.auditFor(a).Warn("login failed", "reason", reason.Error())
}

// Revoked returns the reason why the credentials of a successful login are no longer valid, or nil if they are still valid.
func (l *Login) Revoked() error {
	if err := l.checkCertificate(); err != nil {
		return err
	}
	if l.user == nil {
		return nil // anonymous
	}
	s := l.guard.State()
	then, now := l.user, s.Users[l.actor.User]
	switch {
	case now == nil || now.ID != then.ID:
		return errors.New("the user has been removed, or is no longer granted to this router")
	case l.password != nil && now.Password == nil:
		return errors.New("the user's password has been removed")
	case l.password != nil && !now.Accepts(l.password):
		return ErrPasswordChanged
	case l.jwt != nil:
		return l.jwt.revoked(s, now)
	case l.token != "":
		if _, t := s.FindToken(l.token); t == nil || t.expired() {
			return ErrToken
		}
	}
	return nil
}
