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

// Errors of a login. They do not reveal whether a user exists.
var (
	ErrCredentials = errors.New("unknown user or wrong password")
	ErrToken       = errors.New("the API token is unknown, revoked or expired")
	ErrBusy        = errors.New("too many logins are waiting, usually because many from this address fail; try again")
	ErrNoState     = errors.New("this node has not received the cluster's users yet; its /readyz and its log say why")
)

// ErrPasswordChanged is the result of Login.Revoked if the user can still log in, but only with another password.
var ErrPasswordChanged = errors.New("the user's password has changed; log in with the new one")

// Login is one attempt to authenticate. Call one of Verifiers, Password, Token, JWT, IDToken and Certificate, and then Finish.
// Each of them may wait for some seconds. A Login is not safe for concurrent use until Finish has returned.
type Login struct {
	guard    *Guard
	ctx      context.Context // ends the waits
	actor    Actor
	user     *User     // as of the login; nil for an unknown or anonymous user
	password *Verifier // of the password that the user has proved
	serial   string    // of the certificate that the user has presented
	token    string    // the ID of the token that the user has presented
	delayed  bool      // it has waited because of earlier failures

	chains        [][]*x509.Certificate // see Presented
	triedPassword bool
	jwt           *signedToken // set once its signature is verified, even if the login then fails
}

// Login is LoginContext for a login that nothing cancels.
func (g *Guard) Login(via, remote string) *Login {
	return g.LoginContext(context.Background(), via, remote)
}

// LoginContext begins a login from a network address. via is ViaAMQP or ViaAdmin. If ctx ends while the login waits, it
// fails with ErrBusy.
func (g *Guard) LoginContext(ctx context.Context, via, remote string) *Login {
	return &Login{guard: g, ctx: ctx, actor: Actor{Via: via, Remote: remote}}
}

// Progress is how far a login has come.
type Progress uint8

// The values of Progress.
const (
	Named     Progress = iota // the client has named a user
	Hashing                   // its password is being hashed, or waits for that; Named follows
	Succeeded                 // the client has logged in
)

type progressKey struct{}

// WithProgress returns a context whose logins report their progress. user is empty if no such user exists.
func WithProgress(ctx context.Context, report func(user string, progress Progress)) context.Context {
	return context.WithValue(ctx, progressKey{}, report)
}

func (l *Login) reportProgress(progress Progress) {
	if report, ok := l.ctx.Value(progressKey{}).(func(string, Progress)); ok {
		report(l.knownName(), progress)
	}
}

// Actor returns who has logged in, or has tried to.
func (l *Login) Actor() Actor { return l.actor }

// CredentialSeparator separates the parts of Login.Credential.
const CredentialSeparator = ", "

// Credential names what a successful login has presented: "password 5f0c91ab", "certificate SERIAL", "token ID" or "issuer NAME".
// A certificate may follow one of the others. It is empty if the client has presented nothing, and reveals no secret.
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

// begin notes the claimed user.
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

// Verifiers returns the verifiers against which the caller checks a user's SCRAM proof. The caller must pass the one that
// matches to Proved. There are always two, with the same salt, so that a failure takes the same work for every name.
// For an unknown user they are decoys.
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
	// The delay comes before the hash, so that it also bounds the CPU time of a failing source.
	if err := l.delay(false); err != nil {
		return err
	}
	name := l.knownName()
	if l.delayed {
		name += " (failing)" // guesses from elsewhere must not fill the user's own line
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

// Certificate checks that a verified client certificate names a user and has not been revoked. serial is its Serial.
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

// Finish takes the result of the check and returns that of the login. It delays the answer after earlier failures, and
// counts and logs failures.
func (l *Login) Finish(err error) error {
	anonymous := err == nil && l.user == nil
	unchecked := errors.Is(err, ErrNoState) || errors.Is(err, ErrBusy)
	// Stale tokens and new keys are common, and must not slow the other clients at their address.
	exemptFromDelay := l.jwt != nil || errors.Is(err, ErrUnknownKey)
	if !anonymous && !unchecked && !exemptFromDelay {
		if busy := l.delay(err != nil); busy != nil {
			err = busy // a login that has not had its turn must not learn its result
		}
	}
	if err == nil {
		err = l.Revoked() // the State may have changed while the login waited
	}
	if err != nil {
		l.guard.LoginFailed(l.actor, l.withTokenHint(err))
		return err
	}
	// The admin API logs in for each request, and audits the requests instead.
	if !anonymous && l.actor.Via == ViaAMQP {
		record := l.guard.Note
		if l.guard.recent.add(l.actor.User) {
			record = l.guard.Audit // a fleet that reconnects exceeds the log's allowance
		}
		record(l.actor, "logged in", "credential", l.Credential())
	}
	l.reportProgress(Succeeded)
	return nil
}

// recentUsers is the set of users who have logged in. It is emptied every hour, so that removed users do not accumulate.
type recentUsers struct {
	mu    sync.Mutex
	names map[string]bool
	since time.Time
}

// add reports whether the user is new to the set.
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

// LoginFailed counts and logs a failed login. It does not count against the source, so call it directly only for a
// failure that is no guess, such as a request without credentials.
func (g *Guard) LoginFailed(a Actor, reason error) {
	if errors.Is(reason, ErrNoState) {
		return // not the client's fault
	}
	g.failedLogins.WithLabelValues(a.Via).Inc()
	g.auditFor(a).Warn("login failed", "reason", reason.Error())
}

// Revoked returns why the credentials of a successful login are no longer valid, or nil.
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
