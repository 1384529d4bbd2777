package console

import (
	"cmp"
	"crypto/rand"
	"crypto/sha256"
	"crypto/subtle"
	"errors"
	"fmt"
	"maps"
	"net/http"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/posthouse/posthouse/router/common/auth"
	"github.com/posthouse/posthouse/waypoint/admin"
)

const (
	loginPath = admin.PathConsole + "login"

	sessionLifetime    = 12 * time.Hour
	maxSessionsPerUser = 20

	// Size limits of an encoded form, in bytes. maxPolicyForm replaces maxForm for administrators, because only an administrator
	// can submit a policy, which may be large.
	maxLoginForm  = 4 << 10
	maxForm       = 256 << 10
	maxPolicyForm = 8 << 20
)

// sessions holds the logins of browsers. It is safe for concurrent use.
//
// A session is valid only at the node that created it. A cookie that the whole cluster accepted would need a key that every
// router has, and any router could then forge an administrator's cookie.
type sessions struct {
	cookie     string // The cookie's name, which differs by node because browsers share cookies between the ports of a host.
	instance   string // instance changes with each start of the node, and is the ETag of the static files. It is not secret.
	publicCSRF string // the CSRF token of forms that are submitted without a session

	mu     sync.Mutex
	byHash map[[sha256.Size]byte]*session // by the hash of the cookie's value
}

type session struct {
	login   *auth.Login
	csrf    string
	expires time.Time
}

func newSessions(node string) *sessions {
	return &sessions{
		cookie: fmt.Sprintf("posthouse-%.4x", sha256.Sum256([]byte(node))), instance: rand.Text(), publicCSRF: rand.Text(),
		byHash: map[[sha256.Size]byte]*session{},
	}
}

func (s *sessions) cookieName(r *http.Request) string { return hostCookie(r, s.cookie) }

// hostCookie returns the full name of a cookie. With TLS the name has the prefix __Host-, which prevents other hosts of the same
// domain from setting the cookie.
func hostCookie(r *http.Request, name string) string {
	if r.TLS != nil {
		return "__Host-" + name
	}
	return name
}

// setCookie sets a cookie that scripts cannot read, and that browsers omit from cross-site POST requests. An empty value deletes
// the cookie.
func setCookie(w http.ResponseWriter, r *http.Request, name, value string, lifetime time.Duration) {
	c := &http.Cookie{
		Name: name, Value: value, Path: "/", MaxAge: int(lifetime.Seconds()),
		Secure: r.TLS != nil, HttpOnly: true, SameSite: http.SameSiteLaxMode,
	}
	if value == "" {
		c.MaxAge = -1
	}
	http.SetCookie(w, c)
}

// start creates a session and returns the cookie's value. If the same person (see samePerson) already has maxSessionsPerUser
// sessions, that person's oldest session ends.
func (s *sessions) start(login *auth.Login, now time.Time) string {
	s.mu.Lock()
	defer s.mu.Unlock()
	var own []*session
	for _, x := range s.byHash {
		if samePerson(x.login.Actor(), login.Actor()) {
			own = append(own, x)
		}
	}
	var oldest *session
	if len(own) >= maxSessionsPerUser {
		oldest = slices.MinFunc(own, func(a, b *session) int { return a.expires.Compare(b.expires) })
	}
	maps.DeleteFunc(s.byHash, func(_ [sha256.Size]byte, x *session) bool { return x == oldest || now.After(x.expires) })
	lifetime := sessionLifetime
	if allowed, expires := login.Lifetime(); expires {
		// End the session when the issuer's token no longer allows it, so that the issuer has to vouch for the person again.
		// Allow at least a minute, because a token is accepted slightly past its expiry, and that session would otherwise end
		// before the first page loads.
		lifetime = min(lifetime, max(allowed, time.Minute))
	}
	value := rand.Text()
	s.byHash[sha256.Sum256([]byte(value))] = &session{login, rand.Text(), now.Add(lifetime)}
	return value
}

// samePerson reports whether a and b are the same person. Several people can sign in as the same user through an issuer.
func samePerson(a, b auth.Actor) bool {
	return a.User == b.User && a.Issuer == b.Issuer && a.Subject == b.Subject
}

// find returns the request's session. The result is nil if there is no session, the session has expired, or the credentials are
// revoked.
func (s *sessions) find(r *http.Request, now time.Time) *session {
	s.mu.Lock()
	defer s.mu.Unlock()
	if x := s.byHash[s.hashOf(r)]; x != nil && now.Before(x.expires) && x.login.Revoked() == nil {
		return x
	}
	return nil
}

func (s *sessions) end(r *http.Request) {
	s.mu.Lock()
	defer s.mu.Unlock()
	delete(s.byHash, s.hashOf(r))
}

func (s *sessions) hashOf(r *http.Request) (hash [sha256.Size]byte) {
	if c, err := r.Cookie(s.cookieName(r)); err == nil {
		return sha256.Sum256([]byte(c.Value))
	}
	return hash
}

func (c *console) newRequest(w http.ResponseWriter, hr *http.Request, p *page) *request {
	return &request{w: w, http: hr, ctx: hr.Context(), page: p, Node: c.Node, CSRF: c.sessions.publicCSRF}
}

// withLogin returns a handler that calls serve only if the browser has logged in or the node requires no login. A submitted form
// must also have the right CSRF token.
func (c *console) withLogin(p *page, serve func(*request)) http.HandlerFunc {
	return func(w http.ResponseWriter, hr *http.Request) {
		r := c.newRequest(w, hr, p)
		var login *auth.Login
		if s := c.sessions.find(hr, time.Now()); s != nil {
			login, r.User, r.CSRF, r.CanLogOut = s.login, s.login.Actor().User, s.csrf, true
			r.Person = cmp.Or(login.Actor().Name, login.Actor().Subject)
		} else if !c.Guard.Required() {
			login = c.Guard.Login(auth.ViaAdmin, hr.RemoteAddr)
			r.User = auth.Anonymous
		} else {
			unsent := ""
			if hr.Method == http.MethodPost && p.actions != nil {
				unsent = "true"
			}
			http.Redirect(w, hr, pageURL("login", "next", r.With(), "unsent", unsent), http.StatusSeeOther)
			return
		}
		r.api = c.Client(login, hr.RemoteAddr)
		r.deny = func(err error) { c.Guard.Denied(login.Actor(), err, "request", hr.Method+" "+hr.URL.Path) }
		r.permissions = c.Guard.User(r.User)
		r.level = r.permissions.Level
		c.Admit(w, hr, r.User, func(w http.ResponseWriter, hr *http.Request) {
			r.w = w
			r.http = hr
			r.run(serve)
		})
	}
}

// run reads the request's form and the cluster's status, and calls serve unless the form is refused.
func (r *request) run(serve func(*request)) {
	if r.http.Method == http.MethodPost {
		limit := int64(maxForm)
		if r.Administrator() {
			limit = maxPolicyForm
		}
		// Read no form from a user who may run none of the page's actions. request.act checks the action that the form names.
		if r.Error = r.authorize(slices.Collect(maps.Values(r.page.actions))...); r.Error == nil {
			r.Error = r.readForm(limit)
		}
	}
	if r.Monitor() {
		r.Cluster, r.ClusterError = r.api.ClusterDetails(r.ctx)
	}
	if r.Error != nil {
		r.show()
	} else {
		serve(r)
	}
}

// readForm reads the submitted form and checks the CSRF token. A form with a wrong token is discarded, so that a forged request
// cannot even prefill the page's fields.
func (r *request) readForm(limit int64) error {
	r.http.Body = http.MaxBytesReader(r.w, r.http.Body, limit)
	if err := r.http.ParseForm(); err != nil {
		r.http.PostForm = nil
		return admin.Errorf(admin.ErrInvalid, "cannot read the form, so nothing was changed: %v", err)
	}
	// Free Request.Form, which we never read. It would keep the parsed URL parameters in memory while a login waits to be
	// checked.
	r.http.Form = nil
	if subtle.ConstantTimeCompare([]byte(r.Form("csrf")), []byte(r.CSRF)) != 1 {
		r.http.PostForm = nil
		return admin.Errorf(admin.ErrForbidden, "the form is from an earlier session, so nothing was changed; try again")
	}
	return nil
}

var loginPage = &page{path: "login"}

// loginView is the data of login.html.
type loginView struct {
	Next   string // the page to show after the login
	Issuer string // empty if single sign-on is not configured
	SignOn string // the URL that begins a sign-on
}

// renderLogin shows the login page. err is the error of a failed attempt, or nil.
func (c *console) renderLogin(r *request, next string, err error) {
	r.Title = "Log in"
	r.Error = err
	view := loginView{Next: next}
	if name, issuer := c.Guard.State().ConsoleIssuer(); issuer != nil {
		view.Issuer = name
		// A sign-on sets a cookie when it begins, and reads the cookie when the issuer redirects to the callback URL. The browser
		// sends a cookie only to the host that set it, so the sign-on must begin at the callback URL's host.
		view.SignOn = strings.TrimSuffix(issuer.Console.CallbackURL, auth.ConsoleCallbackPath) + pageURL(signOnPath, "next", next)
	}
	r.Data = view
	r.render(statusOf(err), "login.html")
}

func (c *console) showLogin(w http.ResponseWriter, hr *http.Request) {
	r := c.newRequest(w, hr, loginPage)
	c.renderLogin(r, r.Query("next"), nil)
}

func (c *console) logIn(w http.ResponseWriter, hr *http.Request) {
	r := c.newRequest(w, hr, loginPage)
	login := c.Guard.LoginContext(hr.Context(), auth.ViaAdmin, hr.RemoteAddr)
	err := r.readForm(maxLoginForm)
	if err == nil {
		err = loginError(checkCredentials(r, login))
	}
	if err != nil {
		c.renderLogin(r, r.Query("next"), err)
		return
	}
	c.startSession(r, login, r.Query("next"))
}

// startSession replaces the browser's session after a successful login, and redirects to the page that the user asked for.
func (c *console) startSession(r *request, login *auth.Login, next string) {
	c.sessions.end(r.http)
	setCookie(r.w, r.http, c.sessions.cookieName(r.http), c.sessions.start(login, time.Now()), sessionLifetime)
	c.Guard.Note(login.Actor(), "logged in to the console")
	http.Redirect(r.w, r.http, localURL(next), http.StatusSeeOther)
}

func checkCredentials(r *request, login *auth.Login) error {
	if token := strings.TrimSpace(r.Form("token")); token != "" {
		return login.Finish(login.Token(token))
	}
	return login.Finish(login.Password(r.Form("user"), r.Form("password")))
}

// loginError converts the error of a login to an admin.Error with a suitable HTTP status. It returns nil for nil.
func loginError(err error) error {
	switch {
	case errors.Is(err, auth.ErrBusy):
		return admin.Errorf(admin.ErrLimitExceeded, "%v", err)
	case errors.Is(err, auth.ErrNoState), errors.Is(err, auth.ErrUnknownKey):
		return admin.Errorf(admin.ErrUnavailable, "%v", err)
	case err != nil:
		return admin.Errorf(admin.ErrForbidden, "%v", err)
	}
	return nil
}

// localURL returns next if next is the URL of a console page, and otherwise the URL of the overview.
func localURL(next string) string {
	target, _, _ := strings.Cut(next, "?")
	if slices.ContainsFunc(pages, func(p page) bool { return target == admin.PathConsole+p.path }) {
		return next
	}
	return admin.PathConsole
}

func (c *console) logOut(r *request) {
	c.sessions.end(r.http)
	setCookie(r.w, r.http, c.sessions.cookieName(r.http), "", 0)
	http.Redirect(r.w, r.http, loginPath, http.StatusSeeOther)
}
