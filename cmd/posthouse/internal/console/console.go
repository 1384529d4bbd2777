package console

import (
	"bytes"
	"cmp"
	"context"
	"embed"
	"errors"
	"fmt"
	"html/template"
	"net/http"
	"net/url"
	"strconv"
	"strings"
	"sync"

	"github.com/posthouse/posthouse/router/common/account"
	"github.com/posthouse/posthouse/router/common/auth"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/admin"
)

//go:embed templates static
var files embed.FS

const contentSecurityPolicy = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; " +
	"form-action 'self'; frame-ancestors 'none'; base-uri 'none'; require-trusted-types-for 'script'; trusted-types 'none'"

// Config holds what the console needs from the node.
type Config struct {
	Node  string
	Guard *auth.Guard
	// Client returns a client that calls this node's admin API for a successful or anonymous login. remote is the
	// browser's network address, for the audit log.
	Client func(login *auth.Login, remote string) *admin.Client
	// Admit applies the admin listener's limits on concurrent requests. It waits until the request may run and then calls next,
	// or else responds with an error.
	Admit func(w http.ResponseWriter, r *http.Request, user string, next http.HandlerFunc)
}

// page describes one URL of the console.
type page struct {
	path    string // path is relative to admin.PathConsole, and also names the template. The empty path is the overview.
	section string // the entry in the navigation
	// live makes the browser reload the page periodically. It must be false if the page's API calls are audited, because each
	// reload would add an audit record.
	live    bool
	load    func(*request) (any, error)
	actions map[string]action
	// forAdministrators means that the actions require the role administrator instead of operator.
	forAdministrators bool
}

var pages = []page{
	{path: "", section: "Overview", live: true, load: loadOverview},
	{path: "subscriptions", section: "Subscriptions", live: true, load: loadSubscriptions},
	{path: "subscription", section: "Subscriptions", live: true, load: loadSubscription, actions: subscriptionActions},
	{path: "messages", section: "Subscriptions", load: loadMessages, actions: messageActions},
	{path: "message", section: "Subscriptions", load: loadMessage},
	{path: "find", section: "Subscriptions", load: loadFind},
	{path: "drops", section: "Subscriptions", load: loadLosses},
	{path: "new-subscription", section: "Subscriptions", load: loadNewSubscription, actions: creationActions},
	{path: "deleted", section: "Subscriptions", live: true, load: loadDeleted, actions: deletedActions},
	{path: "queues", section: "Queues", live: true, load: loadQueues},
	{path: "new-queue", section: "Queues", load: loadNewQueue, actions: queueCreationActions},
	{path: "dead-letters", section: "Dead letters", live: true, load: loadDeadLetters},
	{path: "connections", section: "Connections", live: true, load: loadConnections},
	{path: "connection", section: "Connections", live: true, load: loadConnection, actions: connectionActions},
	{path: "links", section: "Links", live: true, load: loadLinks},
	{path: "network", section: "Network", live: true, load: loadNetwork},
	{path: "addresses", section: "Addresses", live: true, load: loadAddresses},
	{path: "address", section: "Addresses", live: true, load: loadAddress},
	{path: "brokers", section: "Brokers", live: true, load: loadBrokers, actions: brokerActions, forAdministrators: true},
	{path: "usage", section: "Usage", load: loadUsage},
	{path: "account", section: "Usage", load: loadAccount},
	{path: "disk", section: "Disk", load: loadDiskUse},
	{path: "policy", section: "Policy", load: loadPolicy, actions: policyActions, forAdministrators: true},
	{path: "users", section: "Users", load: loadUsers, actions: userActions, forAdministrators: true},
	{path: "publish", section: "Publish", load: func(*request) (any, error) { return nil, nil }, actions: publishActions},
}

// templates returns the parsed templates. Parsing happens on first use, so that other commands, and nodes whose console is never
// opened, avoid the cost.
var templates = sync.OnceValue(func() *template.Template {
	return template.Must(template.New("").Funcs(templateFuncs).ParseFS(files, "templates/*.html"))
})

type console struct {
	Config
	sessions *sessions
	// exchanges limits the concurrent calls to an identity provider (an issuer) that exchange a single sign-on code for a token.
	// Waiting browsers take turns by IP address.
	exchanges *account.Slots
}

// New returns the console's handler. The caller must refuse cross-origin requests other than navigations, and requests for
// host names that are not the node's.
func New(cfg Config) http.Handler {
	c := &console{Config: cfg, sessions: newSessions(cfg.Node), exchanges: &account.Slots{Count: maxExchanges, MaxWaiting: maxWaitingExchanges}}
	mux := http.NewServeMux()
	for i := range pages {
		p := &pages[i]
		path := admin.PathConsole + p.path
		if p.path == "" {
			path += "{$}"
		}
		mux.HandleFunc("GET "+path, c.withLogin(p, (*request).show))
		mux.HandleFunc("POST "+path, c.withLogin(p, (*request).act))
	}
	missing := &page{load: func(r *request) (any, error) {
		return nil, admin.Errorf(admin.ErrNotFound, "the console has no page at this address")
	}}
	mux.HandleFunc("GET "+admin.PathConsole, c.withLogin(missing, (*request).show))
	mux.HandleFunc("GET "+admin.PathConsole+downloadPage.path, c.withLogin(downloadPage, download))
	mux.HandleFunc("GET "+loginPath, c.showLogin)
	mux.HandleFunc("POST "+loginPath, c.logIn)
	mux.HandleFunc("GET "+admin.PathConsole+signOnPath, c.beginSignOn)
	mux.HandleFunc("GET "+auth.ConsoleCallbackPath, c.finishSignOn)
	mux.HandleFunc("POST "+admin.PathConsole+"logout", c.withLogin(missing, c.logOut))
	mux.HandleFunc("GET "+admin.PathConsole+"static/{file}", func(w http.ResponseWriter, r *http.Request) {
		// Make the browser revalidate its cached copy, because the node may have restarted with new files. Embedded files have no
		// modification time, so the ETag is a random string that changes with each start.
		w.Header().Set("Cache-Control", "no-cache")
		w.Header().Set("ETag", strconv.Quote(c.sessions.instance))
		http.ServeFileFS(w, r, files, "static/"+url.PathEscape(r.PathValue("file")))
	})
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		h := w.Header()
		h.Set("Content-Security-Policy", contentSecurityPolicy)
		h.Set("X-Content-Type-Options", "nosniff")
		h.Set("Referrer-Policy", "same-origin")
		h.Set("Cross-Origin-Opener-Policy", "same-origin")
		h.Set("Cache-Control", "no-store")
		mux.ServeHTTP(w, r)
	})
}

// request is one request of a browser. Its exported fields and methods are the data of the templates.
type request struct {
	w    http.ResponseWriter
	http *http.Request
	ctx  context.Context
	page *page
	api  *admin.Client // nil on the login page
	deny func(error)   // records a denial in the audit log; nil on the login page

	Node         string
	User         string // empty on the login page
	Person       string // the person who signed in as User through an issuer, or empty
	CanLogOut    bool
	CSRF         string            // the token that each form must submit
	permissions  *auth.Permissions // nil on the login page
	level        auth.Level
	Cluster      admin.Cluster
	ClusterError error

	Title  string
	Notice string // the result of the previous action
	Error  error  // why the submitted action failed
	Data   any    // the result of page.load
	Live   bool
}

// Section returns the page's entry in the navigation.
func (r *request) Section() string { return r.page.section }

// Monitor reports whether the user has at least the role monitor. Other users see only their own subscriptions and queues.
func (r *request) Monitor() bool { return r.level >= auth.Monitor }

// Operator reports whether the user has at least the role operator. Templates call Operator only to hide forms; the API enforces
// the role.
func (r *request) Operator() bool { return r.level >= auth.Operator }

// Administrator is like Operator, for the role administrator.
func (r *request) Administrator() bool { return r.level >= auth.Administrator }

// Query returns a parameter of the URL.
func (r *request) Query(name string) string { return r.http.URL.Query().Get(name) }

// Form returns a field of the submitted form, with Unix line endings.
func (r *request) Form(name string) string {
	return strings.ReplaceAll(r.http.PostForm.Get(name), "\r\n", "\n")
}

// With returns the page's URL with some parameters replaced. pairs alternates names and values. An empty value removes the
// parameter.
func (r *request) With(pairs ...any) string { return link(r.page.path, r.http.URL.Query(), pairs) }

// pageURL returns the URL of a page. pairs alternates the names and values of the URL's parameters.
func pageURL(path string, pairs ...any) string { return link(path, url.Values{}, pairs) }

func link(path string, query url.Values, pairs []any) string {
	for i := 0; i < len(pairs); i += 2 {
		name, value := fmt.Sprint(pairs[i]), fmt.Sprint(pairs[i+1])
		if query.Set(name, value); value == "" {
			query.Del(name)
		}
	}
	return (&url.URL{Path: admin.PathConsole + path, RawQuery: query.Encode()}).String()
}

// parseNumber parses the value of a URL parameter or a form field. Empty text yields 0.
func parseNumber(name, text string) (uint64, error) {
	n, err := model.ParseCount(text)
	if err != nil && text != "" {
		return 0, admin.Errorf(admin.ErrInvalid, "%s: %.40q is not a whole number", name, text)
	}
	return n, nil
}

// Health returns the cluster's health in words.
func (r *request) Health() badge {
	text := capitalize(strings.ReplaceAll(r.Cluster.Health, "-", " "))
	switch {
	case r.ClusterError != nil:
		return badge{"Unknown", "warn"}
	case r.Cluster.Health == admin.Healthy:
		return badge{text, "good"}
	case r.Cluster.Health == admin.Degraded:
		return badge{text, "warn"}
	}
	return badge{text, "bad"}
}

// errNoQuorum is returned instead of making an API call that would wait in vain for the meta group's leader.
var errNoQuorum = admin.Errorf(admin.ErrUnavailable, "this information is stored in the cluster, which has no quorum")

// checkQuorum returns errNoQuorum if the meta group is known to have no leader.
func (r *request) checkQuorum() error {
	if len(r.Cluster.Groups) > 0 && r.Cluster.Groups[0].Leader == "" {
		return errNoQuorum
	}
	return nil
}

// show loads and renders the page. If loading fails, show renders an error page, which reloads automatically if the error may be
// temporary.
func (r *request) show() {
	if r.page.section == "Overview" && !r.Monitor() {
		http.Redirect(r.w, r.http, pageURL("subscriptions"), http.StatusSeeOther)
		return
	}
	r.Title = r.page.section
	name := r.page.path + ".html"
	if r.page.path == "" {
		name = "overview.html"
	}
	status, live := statusOf(r.Error), r.page.live
	var err error
	if r.Data, err = r.page.load(r); err != nil {
		name, r.Data, status = "error.html", loadError{err, statusOf(err)}, statusOf(err)
		live = err == errNoQuorum || (live && status == http.StatusServiceUnavailable)
	}
	// Turn off the periodic reload in two cases. After a POST, a reload would discard the input of a failed form. After the API
	// has denied access to the cluster's status, each reload would add another denial to the audit log.
	r.Live = live && r.http.Method != http.MethodPost && !errors.Is(r.ClusterError, admin.ErrForbidden)
	r.Notice = cmp.Or(r.Notice, r.takeNotice())
	r.render(status, name)
}

// loadError is the data of error.html.
type loadError struct {
	Err    error
	Status int
}

func statusOf(err error) int {
	if e, ok := errors.AsType[*admin.Error](err); ok {
		return e.StatusCode()
	} else if err != nil {
		return http.StatusServiceUnavailable
	}
	return http.StatusOK
}

func (r *request) render(status int, name string) {
	var b bytes.Buffer
	if err := templates().ExecuteTemplate(&b, name, r); err != nil {
		http.Error(r.w, "render the page: "+err.Error(), http.StatusInternalServerError)
		return
	}

	r.w.Header().Set("Content-Type", "text/html; charset=utf-8")
	r.w.WriteHeader(status)
	_, _ = b.WriteTo(r.w) // fails only if the client has gone
}

// concurrently runs fs in parallel and waits for all to return, so that the timeouts for an unreachable node do not add up.
func concurrently(fs ...func()) {
	var wg sync.WaitGroup
	for _, f := range fs {
		wg.Go(f)
	}
	wg.Wait()
}
