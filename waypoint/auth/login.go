package auth

import (
	"errors"
	"net/netip"
	"strings"
	"sync"
	"time"

	"golang.org/x/time/rate"
)

// Errors of a login. They do not reveal whether a user exists.
var (
	ErrCredentials = errors.New("unknown user or wrong password")
	ErrToken       = errors.New("the API token is unknown, revoked or expired")
	ErrThrottled   = errors.New("too many failed logins; wait a few seconds")
	ErrNoState     = errors.New("this node has not received the cluster's users yet; its /readyz and its log say why")
)

// Login is one attempt to authenticate. Call one of Verifier, Password, Token and Certificate, and then Finish. It is
// not safe for concurrent use until Finish has returned.
type Login struct {
	guard    *Guard
	actor    Actor
	user     *User  // as of the login; nil for an unknown or anonymous user
	password bool   // the user has proved a password
	token    string // the ID of the token that the user has presented
}

// Login begins a login from a network address. via is ViaAMQP or ViaAdmin.
func (g *Guard) Login(via, remote string) *Login {
	return &Login{guard: g, actor: Actor{Via: via, Remote: remote}}
}

// Actor returns who has logged in, or has tried to.
func (l *Login) Actor() Actor { return l.actor }

// begin notes the claimed user, and fails early to save the work of a check whose result would not count.
func (l *Login) begin(user string) error {
	l.actor.User = user
	s := l.guard.State()
	if s == nil {
		return ErrNoState
	}
	l.user = s.Users[user]
	if !l.guard.throttle.allow(l.actor, false, time.Now()) {
		return ErrThrottled
	}
	return nil
}

// Verifier returns the verifier against which the caller checks a user's SCRAM proof. For an unknown user it is a decoy.
func (l *Login) Verifier(user string) (*Verifier, error) {
	if err := l.begin(user); err != nil {
		return nil, err
	}
	l.password = true
	if l.user != nil && l.user.Password != nil {
		return l.user.Password, nil
	}
	return decoyVerifier(l.guard.State().Key, user), nil
}

// Password checks a user's password.
func (l *Login) Password(user, password string) error {
	v, err := l.Verifier(user)
	if err == nil && (len(password) > maxPasswordBytes || !v.Matches(password)) {
		return ErrCredentials
	}
	return err
}

// Token checks an API token.
func (l *Login) Token(secret string) error {
	user, t := l.guard.current().FindToken(tokenID(secret))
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

// Certificate checks that the user exists whom a verified client certificate names.
func (l *Login) Certificate(user string) error {
	err := l.begin(user)
	if err == nil && l.user == nil {
		return errors.New("the certificate names no user of this cluster")
	}
	return err
}

// Finish takes the result of the check and returns that of the login. It counts, logs and rate-limits failures. The limit
// is applied here, so that guesses gain nothing by running in parallel.
func (l *Login) Finish(err error) error {
	guess := err != nil && !errors.Is(err, ErrNoState) && !errors.Is(err, ErrThrottled)
	if !l.guard.throttle.allow(l.actor, guess, time.Now()) {
		err = ErrThrottled
	}
	if err != nil {
		l.guard.loginFailed(l.actor, err, guess && err != ErrThrottled)
	}
	return err
}

// LoginFailed counts and logs a login that failed without a guess, such as one without credentials.
func (g *Guard) LoginFailed(a Actor, reason error) { g.loginFailed(a, reason, false) }

// loginFailed limits the rate of records, because anyone can cause them. Guesses have a limit of their own, so that cheaper
// failures cannot hide them.
func (g *Guard) loginFailed(a Actor, reason error, guess bool) {
	if errors.Is(reason, ErrNoState) {
		return // not the client's fault
	}
	g.failedLogins.WithLabelValues(a.Via).Inc()
	records := g.otherRecords
	if guess {
		records = g.guessRecords
	}
	if records.Allow() {
		g.auditFor(a).Warn("login failed", "reason", reason.Error())
	}
}

// Revoked returns why the credentials of a successful login are no longer valid, or nil.
func (l *Login) Revoked() error {
	if l.user == nil {
		return nil // anonymous
	}
	s := l.guard.State()
	then, now := l.user, s.Users[l.actor.User]
	switch {
	case now == nil || now.ID != then.ID:
		return errors.New("the user has been removed, or is no longer granted to this router")
	case l.password && (now.Password == nil || *now.Password != *then.Password):
		return errors.New("the user's password has changed")
	case l.token != "":
		if _, t := s.FindToken(l.token); t == nil || t.expired() {
			return ErrToken
		}
	}
	return nil
}

// throttle limits failed logins with two token buckets: a small one for each user at each source, and a larger one for
// the source as a whole. So one misconfigured client does not lock out the others behind its NAT, and an attacker
// cannot lock a user out from another source.
type throttle struct {
	mu      sync.Mutex
	buckets map[throttleKey]*rate.Limiter // only for sources with failures
}

type throttleKey struct {
	source netip.Prefix
	user   string
	all    bool
}

const (
	userBurst, userRate     = 10, 0.5 // failures, and failures per second
	sourceBurst, sourceRate = 100, 5
	maxBuckets              = 20_000
)

// allow reports whether a login by a may proceed, and if so charges it for a failure if failed is set.
func (t *throttle) allow(a Actor, failed bool, now time.Time) bool {
	remote, _ := netip.ParseAddrPort(a.Remote)
	ip := remote.Addr().Unmap()
	source, _ := ip.Prefix(min(ip.BitLen(), 64)) // an IPv6 host usually has a whole /64
	keys := [...]throttleKey{{source: source, all: true}, {source: source, user: strings.Clone(a.User[:min(len(a.User), maxNameBytes)])}}
	t.mu.Lock()
	defer t.mu.Unlock()
	for _, key := range keys {
		if b := t.buckets[key]; b != nil && b.TokensAt(now) < 1 {
			return false
		}
	}
	if failed {
		t.bucket(keys[0], sourceRate, sourceBurst).AllowN(now, 1)
		t.bucket(keys[1], userRate, userBurst).AllowN(now, 1)
	}
	return true
}

// bucket finds or adds a bucket. If there are too many, it drops an arbitrary one.
func (t *throttle) bucket(key throttleKey, perSecond rate.Limit, burst int) *rate.Limiter {
	if t.buckets == nil {
		t.buckets = map[throttleKey]*rate.Limiter{}
	}
	if t.buckets[key] == nil {
		for other := range t.buckets {
			if len(t.buckets) < maxBuckets {
				break
			}
			delete(t.buckets, other)
		}
		t.buckets[key] = rate.NewLimiter(perSecond, burst)
	}
	return t.buckets[key]
}
