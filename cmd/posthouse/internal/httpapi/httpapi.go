package httpapi

import (
	"cmp"
	"context"
	"encoding/json"
	"net/http"
	"net/http/pprof"
	"net/url"
	"reflect"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"

	"github.com/danielgtaylor/huma/v2"
	"github.com/danielgtaylor/huma/v2/adapters/humago"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/config"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/console"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/inspect"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/logqueue"
	"github.com/posthouse/posthouse/router/common/auth"
	"github.com/posthouse/posthouse/waypoint"
	"github.com/posthouse/posthouse/waypoint/admin"
)

const (
	// requestTimeout bounds the work on a request, except for the requests that stream a connection trace or a backup.
	requestTimeout = 15 * time.Second

	maxBody         = 64 << 10
	maxManifestBody = 8 << 20

	// These constants bound the request body of a caller who is not an administrator. A policy of 1,000 rules still fits.
	maxUserBody      = 256 << 10
	maxUserBodyItems = 5000
)

// Config holds the services behind the admin listener.
type Config struct {
	Node      *config.Config
	Members   func() []string // returns the addresses of the cluster's members
	Guard     *auth.Guard
	Admin     *waypoint.Admin
	Inspect   *inspect.Service
	Metrics   http.Handler // from NewScrapes
	WebSocket http.Handler // upgrades a request to AMQP over WebSocket

	// Protect keeps the request's connection from being evicted to make room for other connections, until end is called. At most
	// ProtectedRequests requests are protected at once. ProtectedRequests must be at least 2.
	Protect           func(request context.Context) (end func())
	ProtectedRequests int
}

// server holds the routes of the admin listener. Add routes only with route() or server.handle, which enforce the access level.
type server struct {
	huma.API
	mux     *http.ServeMux
	guard   *auth.Guard
	admin   *waypoint.Admin
	inspect *inspect.Service
}

// New returns the handler of the admin listener.
func New(cfg Config) http.Handler {
	s := newServer(cfg)
	document := sync.OnceValues(s.OpenAPI().MarshalJSON)
	s.handle("GET "+admin.PathOpenAPI, auth.LoggedIn, func(w http.ResponseWriter, _ *http.Request) {
		data, err := document()
		if err != nil {
			http.Error(w, err.Error(), http.StatusInternalServerError)
			return
		}
		w.Header().Set("Content-Type", "application/json")
		w.Write(data)
	})
	s.handle("/v1/", auth.LoggedIn, func(w http.ResponseWriter, r *http.Request) {
		writeError(w, admin.Errorf(admin.ErrNotFound, "%s %s: no such operation; see %s", r.Method, r.URL.Path, admin.PathOpenAPI))
	})
	s.handle("GET "+admin.PathMetrics, auth.Monitor, cfg.Metrics.ServeHTTP)
	s.handle("GET "+admin.PathProfiles, auth.Administrator, pprof.Index)
	s.handle("GET "+admin.PathProfiles+"profile", auth.Administrator, pprof.Profile)
	s.handle("GET "+admin.PathProfiles+"trace", auth.Administrator, pprof.Trace)
	s.handle("GET "+admin.PathSettings, auth.Administrator, func(w http.ResponseWriter, _ *http.Request) {
		w.Header().Set("Content-Type", "application/json")
		if err := json.NewEncoder(w).Encode(cfg.Node); err != nil {
			writeError(w, err)
		}
	})
	s.handle("GET "+admin.PathLog, auth.Administrator, func(w http.ResponseWriter, _ *http.Request) {
		w.Header().Set("Content-Type", "text/plain; charset=utf-8")
		w.Write(logqueue.Recent.Bytes())
	})

	mux := http.NewServeMux()
	requests := newAdmission(cfg)
	mux.Handle("/", s.authenticate(requests.admit(s.mux)))
	mux.Handle("GET "+admin.PathAMQP, cfg.WebSocket) // no HTTP login, because the client logs in with SASL
	mux.Handle(admin.PathConsole, console.New(console.Config{
		Node: cfg.Node.Node, Guard: cfg.Guard, Client: s.localClient, Admit: requests.serve,
	}))
	mux.HandleFunc("GET /{$}", func(w http.ResponseWriter, r *http.Request) {
		if r.Header.Get("Upgrade") == "" && strings.Contains(r.Header.Get("Accept"), "text/html") {
			http.Redirect(w, r, admin.PathConsole, http.StatusFound)
			return
		}
		cfg.WebSocket.ServeHTTP(w, r) // serve WebSocket at / too, for clients that cannot set a path
	})
	return guarded(newBrowserGuard(cfg.Node, cfg.Members).checkAdmin, mux)
}

// handle adds a route that is not part of the OpenAPI document.
func (s *server) handle(pattern string, level auth.Level, h http.HandlerFunc) {
	s.mux.HandleFunc(pattern, func(w http.ResponseWriter, r *http.Request) {
		if err := s.authorize(r.Context(), level); err != nil {
			writeError(w, err)
			return
		}
		s.audit(r.Context(), level, nil, nil)
		h(w, r)
	})
}

// NewMetrics returns the handler of metrics.listen. That listener requires no login, so the handler must remain read-only.
func NewMetrics(scrapes http.Handler, in *inspect.Service) http.Handler {
	mux := http.NewServeMux()
	mux.Handle("GET "+admin.PathMetrics, scrapes)
	check := func(path string, f func(*http.Request) (admin.Health, error)) {
		mux.HandleFunc("GET "+path, func(w http.ResponseWriter, r *http.Request) {
			health, err := f(r)
			if err != nil {
				writeError(w, err)
				return
			}
			w.Header().Set("Content-Type", "application/json")
			_ = json.NewEncoder(w).Encode(health) // fails only if the client has gone
		})
	}
	check(admin.PathHealth, func(*http.Request) (admin.Health, error) { return admin.Health{Status: "ok"}, nil })
	check(admin.PathReady, func(r *http.Request) (admin.Health, error) {
		return readiness(in, readinessRequest{Drained: r.URL.Query().Get("drained")})
	})
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.ContentLength != 0 {
			// No handler here reads a body. Close the connection, because net/http would otherwise wait for the body in order to
			// reuse the connection.
			w.Header().Set("Connection", "close")
			_ = http.NewResponseController(w).SetReadDeadline(time.Now())
		}
		mux.ServeHTTP(w, r)
	})
}

// NewWebSocket returns the handler of amqp.websocket.listen, which accepts WebSocket upgrades at any path. The members callback
// returns the addresses of the cluster's members.
func NewWebSocket(cfg *config.Config, members func() []string, upgrade http.Handler) http.Handler {
	return guarded(newBrowserGuard(cfg, members).checkWebSocket, upgrade)
}

// newServer returns a server with the operations of the OpenAPI document.
func newServer(cfg Config) *server {
	s := &server{mux: http.NewServeMux(), guard: cfg.Guard, admin: cfg.Admin, inspect: cfg.Inspect}
	s.API = humago.New(s.mux, huma.Config{OpenAPI: newDocument(), Formats: huma.DefaultFormats})
	addRoutes(s, cfg.Admin, cfg.Inspect)
	finishDocument(s.OpenAPI())
	return s
}

// operation describes a route.
type operation struct {
	id, summary, description string
	errors                   []int // statuses besides 400, 401 and 403, which every operation can return
	maxBody                  int64 // in bytes; 0 means the constant maxBody
	openToBackup             bool  // the role backup may call the operation too
	openToMonitors           bool  // openToMonitors lets monitors reach the handler, which must then check what they may do.
	// openToOwners lets any user reach the handler, which must restrict a user below the route's level to the user's own
	// subscriptions (see ownerRoute).
	openToOwners bool
	ownerScope   string // completes "A user without the role may do this", if the usual words do not fit

	request  map[string]*huma.MediaType // the body's schema, filled in by route()
	response map[string]*huma.MediaType // overrides the schema that follows from the handler's type
}

// requiredLevel returns the level that a caller needs for an operation that was registered with the given level.
func (op operation) requiredLevel(level auth.Level, caller *auth.Permissions) auth.Level {
	hasBackupAccess := op.openToBackup && caller.MayBackUp()
	if op.openToOwners || hasBackupAccess {
		return auth.LoggedIn
	}
	if op.openToMonitors {
		return auth.Monitor
	}
	return level
}

// route registers a handler for a pattern such as "GET /v1/node", for callers with at least the given level. Request is a request
// struct of package admin. The library huma parses the path and query parameters, and route decodes the body into the fields that
// have JSON names.
//
// huma's own body decoding is not used, because huma refuses JSON that is sent with another content type, as curl -d does.
func route[Request, Response any](api *server, pattern string, level auth.Level, op operation,
	handle func(context.Context, Request) (Response, error)) {
	method, path, _ := strings.Cut(pattern, " ")
	requestType := reflect.TypeFor[Request]()
	fields := tagNames(requestType, "json")
	var registered *huma.Operation
	api.OpenAPI().OnAddOperation = []huma.AddOpFunc{func(_ *huma.OpenAPI, o *huma.Operation) { registered = o }}
	huma.Register(api.API, huma.Operation{
		Method: method, Path: path, OperationID: op.id, Summary: op.summary, Description: op.description,
		Middlewares: huma.Middlewares{func(ctx huma.Context, next func(huma.Context)) {
			r, w := humago.Unwrap(ctx)
			required := op.requiredLevel(level, callerOf(r.Context()).permissions)
			if err := cmp.Or(api.authorize(r.Context(), required), checkQuery(r, requestType)); err != nil {
				writeError(w, err)
				return
			}
			next(huma.WithValue(ctx, requestKey{}, r))
		}},
	}, func(ctx context.Context, req *Request) (_ *struct{ Body Response }, err error) {
		out := &struct{ Body Response }{}
		if _, streams := any(out.Body).(func(huma.Context)); !streams {
			var cancel context.CancelFunc
			ctx, cancel = context.WithTimeout(ctx, requestTimeout)
			defer cancel()
		}
		// Decode the body of a DELETE too, although a DELETE has no body fields. A body such as {"dryRun": true} is then
		// rejected, instead of being ignored while the deletion goes ahead.
		if method != http.MethodGet {
			err = decodeBody(ctx, req, fields, cmp.Or(op.maxBody, maxBody))
		}
		if err == nil {
			out.Body, err = handle(ctx, *req)
		}
		api.audit(ctx, level, *req, err)
		if err != nil {
			return nil, toAPIError(err)
		}
		return out, nil
	})
	if len(fields) > 0 {
		op.request = jsonContent(schemaOf[Request](api))
	}
	documentOperation(api, registered, level, op)
}

func withoutRequest[Response any](f func(context.Context) (Response, error)) func(context.Context, struct{}) (Response, error) {
	return func(ctx context.Context, _ struct{}) (Response, error) { return f(ctx) }
}

// tagNames returns the names that the fields of a struct have under a tag key.
func tagNames(t reflect.Type, key string) (names []string) {
	for _, f := range reflect.VisibleFields(t) {
		if name, _, _ := strings.Cut(f.Tag.Get(key), ","); name != "" && name != "-" {
			names = append(names, name)
		}
	}
	return names
}

// checkQuery rejects query parameters that are repeated or unknown to the request struct, and numeric parameters that are empty.
// The check is strict so that a mistake cannot destroy data. For example, a misspelled dry-run would run the operation, and an
// unset shell variable in through=$SEQ would purge the whole backlog.
func checkQuery(r *http.Request, request reflect.Type) error {
	known := tagNames(request, "query")
	query, err := url.ParseQuery(r.URL.RawQuery)
	if err != nil {
		return admin.Errorf(admin.ErrInvalid, "invalid query string: %v", err)
	}
	for name, values := range query {
		if len(values) > 1 {
			return admin.Errorf(admin.ErrInvalid, "parameter %q is given %d times", name, len(values))
		}
	}
	if query.Has("dry-run") && query.Get("dry-run") == "" {
		// A bare dry-run means true. The last loop below rejects it for a write that does not support dry runs.
		query.Set("dry-run", "true")
	}
	for _, f := range reflect.VisibleFields(request) {
		switch name := f.Tag.Get("query"); {
		case name == "" || !query.Has(name) || query.Get(name) != "":
		case f.Type.Kind() == reflect.Bool:
			query.Set(name, "true") // A parameter without a value, as in ?erase, means true, but huma would read it as false.
		case f.Type.Kind() == reflect.Uint64:
			return admin.Errorf(admin.ErrInvalid, "parameter %q is empty; give a number or omit it", name)
		case r.Method == http.MethodPost:
			// An empty filter would select more than the caller intended.
			return admin.Errorf(admin.ErrInvalid, "parameter %q is empty; give a value or omit it", name)
		}
	}
	r.URL.RawQuery = query.Encode()
	for name := range query {
		switch {
		case slices.Contains(known, name):
		case name != "dry-run":
			return admin.Errorf(admin.ErrInvalid, "unknown parameter %q; %s", name, accepted(known))
		case r.Method != http.MethodGet && r.Method != http.MethodHead:
			if dryRun, err := strconv.ParseBool(query.Get(name)); dryRun || err != nil {
				return admin.Errorf(admin.ErrInvalid, "%s %s does not support dry-run; nothing was changed", r.Method, r.URL.Path)
			}
		}
	}
	return nil
}

func accepted(names []string) string {
	if len(names) == 0 {
		return "this operation accepts none"
	}
	return "this operation accepts only " + strings.Join(names, ", ")
}

// requestKey is the context key of the *http.Request.
type requestKey struct{}
