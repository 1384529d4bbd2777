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
	// maxCostlyPerUser bounds the requests of one user for which isCostly is true.
	maxCostlyPerUser = 2
	// writeTimeout is how long a caller that holds a slot may take to read one write of the response.
	writeTimeout = time.Minute
)

// admission bounds the requests to the API and the console that run at once. Users take turns, and one user holds at
// most half of the slots. The connection of a running request is safe from eviction. That of a waiting request is not,
// which bounds the waiting list.
type admission struct {
	slots       account.Slots
	costlySlots account.Slots // a costly request takes one of these first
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

// isCostly reports whether a request may hold a large response that its caller does not read.
func (a *admission) isCostly(r *http.Request, user string) bool {
	// A user without the role monitor is not trusted, but can still search its backlogs.
	isUntrusted := a.levelOf(user) < auth.Monitor
	listsSubscriptions := r.Method == http.MethodGet && r.URL.Path == admin.PathSubscriptions
	return isUntrusted || listsSubscriptions
}

// slotsOf returns the semaphores that a user's request must pass, in order.
func (a *admission) slotsOf(r *http.Request, user string) []*account.Slots {
	if a.isCostly(r, user) {
		return []*account.Slots{&a.costlySlots, &a.slots}
	}
	return []*account.Slots{&a.slots}
}

// serve passes a user's request to next when it has a slot.
func (a *admission) serve(w http.ResponseWriter, r *http.Request, user string, next http.HandlerFunc) {
	// The body comes first, so that an unfinished request holds no slot. Only a policy, a manifest or a form
	// may be longer.
	start, err := io.ReadAll(io.LimitReader(r.Body, maxBody+1))
	if err != nil {
		writeError(w, admin.Errorf(admin.ErrInvalid, "read the request body: %v", err))
		return
	}
	r = r.WithContext(r.Context()) // a copy, because the server inspects the original's body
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
	timed.extend() // for the end of a stream that has been quiet
}

// admit returns a handler that passes authenticated requests through the admission.
func (a *admission) admit(next http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		switch r.URL.Path {
		case admin.PathHealth, admin.PathReady, admin.PathMetrics, admin.PathWhoAmI:
			next.ServeHTTP(w, r) // their cost is bounded, and they must work while the API is busy
		default:
			a.serve(w, r, callerOf(r.Context()).actor.User, next.ServeHTTP)
		}
	})
}

// timedWriter applies writeTimeout to each write, so that a stream lasts for as long as it is read.
type timedWriter struct{ http.ResponseWriter }

func (w timedWriter) extend() {
	_ = http.NewResponseController(w.ResponseWriter).SetWriteDeadline(time.Now().Add(writeTimeout))
}

func (w timedWriter) Write(p []byte) (int, error) {
	w.extend()
	return w.ResponseWriter.Write(p)
}

// Unwrap serves http.ResponseController.
func (w timedWriter) Unwrap() http.ResponseWriter { return w.ResponseWriter }
