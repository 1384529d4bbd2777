package httpapi

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"reflect"
	"strings"

	"github.com/posthouse/posthouse/router/common/auth"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// caller is the authenticated source of a request.
type caller struct {
	login       *auth.Login
	permissions *auth.Permissions
	actor       auth.Actor
	request     string // the method and the URL, for the audit log
}

type callerKey struct{}

// callerOf returns the caller of a request that has passed authenticate.
func callerOf(ctx context.Context) *caller { return ctx.Value(callerKey{}).(*caller) }

// withCaller adapts a handler that needs the caller's permissions, by passing it the permissions from the request's context.
func withCaller[Request, Response any](
	f func(context.Context, *auth.Permissions, Request) (Response, error)) func(context.Context, Request) (Response, error) {
	return func(ctx context.Context, req Request) (Response, error) {
		return f(ctx, callerOf(ctx).permissions, req)
	}
}

// authenticate returns a handler that passes a request to next only if the credentials are valid. If the node requires no login,
// a request without credentials passes too.
func (s *server) authenticate(next http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		login := s.guard.LoginContext(r.Context(), auth.ViaAdmin, r.RemoteAddr)
		switch err := s.logIn(login, r); {
		case errors.Is(err, auth.ErrBusy):
			w.Header().Set("Retry-After", "2")
			writeError(w, admin.Errorf(admin.ErrLimitExceeded, "%v", err))
		case errors.Is(err, auth.ErrUnknownKey):
			w.Header().Set("Retry-After", "1") // this login has triggered a fetch of the issuer's keys
			writeError(w, admin.Errorf(admin.ErrUnavailable, "%v", err))
		case errors.Is(err, auth.ErrNoState):
			// Nobody can log in, because the node has no user data. If the node has failed to join a cluster, say why here, since
			// the operator cannot log in to ask.
			writeError(w, admin.Errorf(admin.ErrUnavailable, "%s", cmp.Or(s.inspect.JoinProblem(), err.Error())))
		case err != nil:
			w.Header().Set("WWW-Authenticate", `Basic realm="Posthouse", charset="UTF-8"`)
			writeError(w, admin.Errorf(admin.ErrUnauthenticated, "%v", err))
		default:
			next.ServeHTTP(w, s.withLogin(r, login))
		}
	})
}

// withLogin returns a copy of r whose caller is the user of a successful or anonymous login.
func (s *server) withLogin(r *http.Request, login *auth.Login) *http.Request {
	actor := login.Actor()
	actor.User = cmp.Or(actor.User, auth.Anonymous)
	actor.Remote = r.RemoteAddr // Use this request's address, because a console login is reused on later connections.
	return r.WithContext(context.WithValue(r.Context(), callerKey{}, &caller{
		login: login, permissions: s.guard.User(actor.User), actor: actor,
		request: auth.RedactToken(fmt.Sprintf("%s %.1000s", r.Method, r.URL.RequestURI())),
	}))
}

func (s *server) logIn(login *auth.Login, r *http.Request) (err error) {
	user, password, basic := r.BasicAuth()
	switch scheme, token, _ := strings.Cut(r.Header.Get("Authorization"), " "); {
	case basic && auth.IsJWT(password):
		err = logInWithJWT(login, r, user, password)
	case basic:
		err = login.Finish(login.Password(user, password))
	case strings.EqualFold(scheme, "Bearer") && auth.IsJWT(token):
		err = logInWithJWT(login, r, r.Header.Get(admin.HeaderUser), token)
	case strings.EqualFold(scheme, "Bearer"):
		err = login.Finish(login.Token(token))
	case scheme != "" || s.guard.Required():
		err = errors.New("this node requires a login: a user and password (HTTP basic), or an API token (Bearer)")
		s.guard.LoginFailed(login.Actor(), err)
	}
	return err
}

// logInWithJWT checks a token from an identity provider (an issuer). user chooses among the users that the token matches, and may
// be empty.
func logInWithJWT(login *auth.Login, r *http.Request, user, token string) error {
	if r.TLS == nil {
		return login.Finish(auth.ErrJWTNeedsTLS)
	}
	err := login.Finish(login.JWT(user, token))
	if _, ambiguous := errors.AsType[*auth.AmbiguousUserError](err); ambiguous {
		return fmt.Errorf("%w with --user, or in the header %s", err, admin.HeaderUser)
	}
	return err
}

// authorize returns an error, and records the denial, unless the caller has at least the given access level, such as operator.
func (s *server) authorize(ctx context.Context, level auth.Level) error {
	c := callerOf(ctx)
	if c.permissions.Level >= level {
		return nil
	}
	err := errRequires(c.actor.User, level)
	s.guard.Denied(c.actor, err, "request", c.request)
	return err
}

func errRequires(user string, level auth.Level) error {
	return admin.Errorf(admin.ErrForbidden, "user %q may not do this: it requires the role %s", user, level)
}

// stillAdministrator reports whether the caller of a long request still has a valid login and the administrator role.
func (s *server) stillAdministrator(ctx context.Context) bool {
	c := callerOf(ctx)
	return c.login.Revoked() == nil && s.guard.User(c.permissions.User).Level >= auth.Administrator
}

// audit records the result of an operation in the audit log. level is the access level that the operation requires. Operations up
// to the level monitor are recorded only when denied, because they only read status, and dashboards repeat them every second.
// body is the request struct, or nil.
func (s *server) audit(ctx context.Context, level auth.Level, body any, err error) {
	c := callerOf(ctx)
	attrs := []any{"request", c.request}
	if text := redactedJSON(body); text != "" {
		attrs = append(attrs, "body", text)
	}
	switch {
	case errors.Is(err, admin.ErrForbidden):
		s.guard.Denied(c.actor, err, attrs...)
	case level <= auth.Monitor:
	case c.permissions.Level < level && !c.permissions.MayBackUp():
		// The caller lacks the level but was not denied, so it is a user acting on its own subscriptions or queues (ownerRoute),
		// or a monitor making a dry run. Record nothing: such a user could consume the messages that it reads anyway, and any
		// user could otherwise fill the log. The writes that such a user can make are recorded in owner.go.
		//
		// Backup users also lack the level, but their requests must be recorded, so this case excludes them.
	case err != nil:
		s.guard.Audit(c.actor, "admin action failed", append(attrs, "error", err.Error())...)
	default:
		s.guard.Audit(c.actor, "admin action", attrs...)
	}
}

// redactedJSON returns the body fields of a request struct as JSON, with the values of fields tagged "secret" replaced. The
// result is "" if the struct has no body fields.
func redactedJSON(body any) string {
	var fields map[string]any
	if encoded, err := json.Marshal(body); err != nil || json.Unmarshal(encoded, &fields) != nil || len(fields) == 0 {
		return ""
	}
	for _, f := range reflect.VisibleFields(reflect.TypeOf(body)) {
		name, _, _ := strings.Cut(f.Tag.Get("json"), ",")
		if f.Tag.Get("secret") != "" && fields[name] != nil {
			fields[name] = "(redacted)"
		}
	}
	encoded, _ := json.Marshal(fields) // cannot fail, because fields was just decoded from JSON
	return string(encoded)
}
