package httpapi

import (
	"bytes"
	"context"
	"io"
	"net/http"
	"time"

	"github.com/posthouse/posthouse/router/common/account"
	"github.com/posthouse/posthouse/router/common/auth"
	"github.com/posthouse/posthouse/waypoint/admin"
)

const (
	maxRequests        = 64
	maxRequestsPerUser = 16
	// maxCostlyPerUser bounds one user's concurrent costly requests, which are those that may produce a large response.
	maxCostlyPerUser = 2
	// writeTimeout is how long one write of a response may block because the caller is not reading.
	writeTimeout = time.Minute
)

// admission bounds the API and console requests that run at once, so that one user cannot lock out the others. Each running
// request holds a slot, and free slots go to the waiting users round-robin. A user may hold at most maxRequestsPerUser slots, and
// never more than half of all slots.
//
// For example, with the maximum of 64 slots, a user may run 16 requests, of which 2 may be costly. All users together may run 32
// costly requests. A request that gets no slot within requestTimeout (15 s) fails with admin.ErrLimitExceeded.
//
// Waiting requests need no limit here, because the node limits its connections. To make room for a new connection, the node may
// evict (close) the connection of a waiting request. admission.protect exempts the connection of a running request.
type admission struct {
	slots       account.Slots
	costlySlots account.Slots // a costly request needs a slot here first, and then one in slots
	levelOf     func(user string) auth.Level
	protect     func(context.Context) (end func())
}

func newAdmission(cfg Config) *admission {
	count := min(cfg.ProtectedRequests, maxRequests)
	return &admission{
		slots:       account.Slots{Count: count, PerName: min(count/2, maxRequestsPerUser)},
		costlySlots: account.Slots{Count: count / 2, PerName: maxCostlyPerUser},
		levelOf:     func(user string) auth.Level { return cfg.Guard.User(user).Level },
		protect:     cfg.Protect,
	}
}

// isCostly reports whether a request may produce a large response, which stays in memory if the caller does not read it.
func (a *admission) isCostly(r *http.Request, user string) bool {
	// A user without the role monitor is not trusted, yet can get large responses by searching the user's own backlogs. So all
	// requests of such a user count as costly.
	isUntrusted := a.levelOf(user) < auth.Monitor
	listsSubscriptions := r.Method == http.MethodGet && r.URL.Path == admin.PathSubscriptions
	return isUntrusted || listsSubscriptions
}

func (a *admission) slotsOf(r *http.Request, user string) []*account.Slots {
	if a.isCostly(r, user) {
		return []*account.Slots{&a.costlySlots, &a.slots}
	}
	return []*account.Slots{&a.slots}
}

// serve waits for a slot, and then passes the user's request to next.
func (a *admission) serve(w http.ResponseWriter, r *http.Request, user string, next http.HandlerFunc) {
	// Read the body before taking a slot, so that a caller who never finishes sending holds no slot. Only a long policy, manifest
	// or form may exceed maxBody; the handler reads the rest.
	start, err := io.ReadAll(io.LimitReader(r.Body, maxBody+1))
	if err != nil {
		writeError(w, admin.Errorf(admin.ErrInvalid, "read the request body: %v", err))
		return
	}
	r = r.WithContext(r.Context()) // Copy r before replacing Body, because net/http inspects the original request's Body.
	r.Body = io.NopCloser(io.MultiReader(bytes.NewReader(start), r.Body))

	name := user
	if !account.IsUser(user) {
		name = auth.Source(r.RemoteAddr).String()
	}
	waiting, cancel := context.WithTimeout(r.Context(), requestTimeout)
	defer cancel()
	for _, slots := range a.slotsOf(r, user) {
		release, err := slots.Acquire(waiting, name)
		if err != nil {
			w.Header().Set("Retry-After", "2")
			writeError(w, admin.Errorf(admin.ErrLimitExceeded,
				"the request has waited %v for its turn: this node runs %d at once, and %d for user %q; end other requests or traces",
				requestTimeout, slots.Count, slots.PerName, user))
			return
		}
		defer release()
	}
	endProtection := a.protect(r.Context())
	defer endProtection()
	timed := timedWriter{w}
	next(timed, r)
	// Renew the write deadline, which may have passed while a stream was idle. net/http still has to write the end of the
	// response.
	timed.extend()
}

func (a *admission) admit(next http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		switch r.URL.Path {
		case admin.PathHealth, admin.PathReady, admin.PathMetrics, admin.PathWhoAmI:
			next.ServeHTTP(w, r) // These requests have a bounded cost, and must work while the API is busy.
		default:
			a.serve(w, r, callerOf(r.Context()).actor.User, next.ServeHTTP)
		}
	})
}

// timedWriter applies writeTimeout to each write rather than to the whole response, so that a stream lasts for as long as the
// caller keeps reading.
type timedWriter struct{ http.ResponseWriter }

func (w timedWriter) extend() {
	_ = http.NewResponseController(w.ResponseWriter).SetWriteDeadline(time.Now().Add(writeTimeout))
}

func (w timedWriter) Write(p []byte) (int, error) {
	w.extend()
	return w.ResponseWriter.Write(p)
}

// Unwrap lets http.ResponseController reach the underlying writer.
func (w timedWriter) Unwrap() http.ResponseWriter { return w.ResponseWriter }
