package auth

import (
	"bytes"
	"cmp"
	"crypto/x509"
	"fmt"
	"log/slog"
	"runtime"
	"sync"
	"sync/atomic"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promauto"
	"golang.org/x/time/rate"

	"github.com/posthouse/posthouse/router/common/account"
	"github.com/posthouse/posthouse/router/common/loglimit"
)

// Config configures a Guard. With the zero value, anonymous clients and all routers may do everything.
type Config struct {
	// Node is the name of this node.
	Node string
	// Required makes the node refuse anonymous clients. If Required is false, anonymous clients have every permission.
	Required bool
	// Members lists router names that are trusted as cluster members, and so need no Grant. A final * matches any suffix. A
	// router that is removed from the cluster loses this trust. Guard.SetMembers and Guard.LearnMembers add further members.
	//
	// Members is nil if routers do not prove their names with certificates. All routers are then trusted.
	Members []string
	// FirstAdmin names the user that this node creates as an administrator if the cluster has none. It may be empty.
	FirstAdmin string
	// CheckCRLs, if set, returns an error if a CA has revoked the client certificate with these verified chains. CheckCRLs must
	// not block. Call Guard.CRLsChanged when the revocation lists may have changed.
	CheckCRLs func(chains [][]*x509.Certificate) error

	Audit      *slog.Logger          // receives failed logins, denials and admin actions; default: discard
	Registerer prometheus.Registerer // default: no metrics
}

// Guard authenticates and authorizes the clients and routers that connect to a node. For that it holds the node's copy of the
// State: the cluster's users, roles and grants. A Grant lists what a router that is not a cluster member may do. A Guard is safe
// for concurrent use.
type Guard struct {
	cfg              Config
	hashes           atomic.Pointer[userHashes]
	state            atomic.Pointer[State] // nil until a State is received or loaded
	members          atomic.Pointer[Members]
	formation        atomic.Pointer[string]
	mustDiscardCache atomic.Bool

	received atomic.Bool                      // Update has succeeded, so the State is not just the one loaded from disk
	startup  atomic.Pointer[startupDeadlines] // until when logins wait for a State; nil before Guard.Start

	unknownKey atomic.Pointer[func(issuer string)] // asks for an issuer's JWT keys to be fetched again; see OnUnknownKey

	recent    recentUsers
	failures  failureTable
	deletions deletionLimiters
	hashing   account.Slots // limits password hashing and JWT verification to half of the cores

	failedLogins *prometheus.CounterVec
	denials      *prometheus.CounterVec

	mu          sync.Mutex // serializes changes to Guard.state and Guard.members
	watchers    []func()
	ownsMembers bool // the member list comes from this node's own replicas (SetMembers)
}

// The interfaces through which clients and routers reach a node. These values label the metrics and the audit records.
const (
	ViaAMQP   = "amqp"
	ViaAdmin  = "admin"
	ViaRouter = "router"
)

// NewGuard returns a Guard that has no State yet.
func NewGuard(cfg Config) *Guard {
	cfg.Audit = cmp.Or(cfg.Audit, slog.New(slog.DiscardHandler))
	counter := func(name, help string) *prometheus.CounterVec {
		c := promauto.With(cfg.Registerer).NewCounterVec(
			prometheus.CounterOpts{Namespace: "posthouse", Subsystem: "auth", Name: name, Help: help}, []string{"interface"})
		for _, via := range []string{ViaAMQP, ViaAdmin, ViaRouter} {
			c.WithLabelValues(via)
		}
		return c
	}
	g := &Guard{
		cfg:       cfg,
		deletions: deletionLimiters{users: map[string]*rate.Limiter{}},
		hashing:   account.Slots{Count: max(runtime.GOMAXPROCS(0)/2, 1)},
		failedLogins: counter("failed_logins_total",
			"Logins that were refused, including logins refused because too many others were waiting."),
		denials: counter("denials_total", "Operations that were refused for lack of a permission."),
	}
	g.members.Store(&Members{})
	g.formation.Store(new(""))
	return g
}

// Required reports whether clients must log in.
func (g *Guard) Required() bool { return g.cfg.Required }

// State returns the current State, or nil if this node has never received a State.
func (g *Guard) State() *State { return g.state.Load() }

// Update installs an encoded State, and calls the functions registered with Watch. A stale State from a partitioned node must not
// bring a removed user back. So unless force is set, a State from the same cluster (see State.Key) is installed only if it is
// newer.
func (g *Guard) Update(encoded []byte, force bool) error {
	err := g.install(encoded, force)
	if err == nil {
		g.received.Store(true)
	}
	return err
}

func (g *Guard) install(encoded []byte, force bool) error {
	s, err := Decode(encoded)
	if err != nil {
		return err
	}
	g.mu.Lock()
	defer g.mu.Unlock()
	if old := g.State(); !force && old != nil && s.Version <= old.Version && bytes.Equal(s.Key, old.Key) {
		return nil
	}
	g.state.Store(s)
	g.notifyLocked()
	return nil
}

func (g *Guard) notifyLocked() {
	for _, f := range g.watchers {
		f()
	}
}

// Watch registers f to be called after each change of the State, the members or the CRLs. f must neither block nor change the
// Guard.
func (g *Guard) Watch(f func()) {
	g.mu.Lock()
	defer g.mu.Unlock()
	g.watchers = append(g.watchers, f)
}

var noState = NewState()

func (g *Guard) current() *State { return cmp.Or(g.State(), noState) }

// Admit returns an error unless a router may connect to this node in the role that it asks for, interior router or edge.
//
// This node cannot check grants until it has a State. But if this node is not a cluster member, the connecting router may be its
// only source of the State. So a non-member without a State admits any router except a removed member. Unless that router is
// trusted, it gets an empty Grant, which allows nothing. A node that requires logins is stricter, and admits no edge until it has
// a State.
func (g *Guard) Admit(router string, interior bool) error {
	switch grant := g.current().GrantOf(router); {
	case g.Removed(router):
		return g.CheckRemoved(router)
	case !interior && g.cfg.Required && g.State() == nil:
		return ErrNoState // Without a State, this node would deny the edge's users everything, and detach their links.
	case g.Trusts(router), g.State() == nil && !g.Trusts(g.cfg.Node):
		return nil
	case g.State() == nil:
		return ErrNoState
	case grant == nil:
		return fmt.Errorf("router %s has no grant; to admit it, see `posthouse router --help`", router)
	case grant.Interior != interior:
		return fmt.Errorf("router %s connected with interior=%t, but its grant has interior=%t; see `posthouse router ls`",
			router, interior, grant.Interior)
	}
	return nil
}

// Grant returns the Grant that limits a router. The result is nil, which allows everything, if the router is trusted. The result
// is an empty Grant, which allows nothing, if the router has no grant or is a removed member.
func (g *Guard) Grant(router string) *Grant {
	switch {
	case g.Trusts(router):
		return nil
	case g.Removed(router):
		return &Grant{}
	}
	return cmp.Or(g.current().GrantOf(router), &Grant{})
}

// User returns the permissions of a user who is connected to this node.
func (g *Guard) User(name string) *Permissions {
	if name == Anonymous && !g.cfg.Required {
		return g.through(unrestricted(name), g.cfg.Node)
	}
	return g.through(g.current().permissions(name), g.cfg.Node)
}

// UserID returns the ID of a user, or "" for an anonymous or unknown user.
func (g *Guard) UserID(name string) string {
	if u := g.current().Users[name]; u != nil {
		return u.ID
	}
	return ""
}

// Router returns the permissions of another router, for requests that the router does not attribute to a user.
func (g *Guard) Router(name string) *Permissions {
	return g.through(unrestricted(""), name, g.cfg.Node)
}

// UserAt returns the permissions of a user who is connected to another router. UserAt does not check that the router's grant
// allows this user, so the caller must also call Permissions.CheckUser. Anonymous is limited only by the grants, because the
// other router decides whether anonymous clients may connect.
func (g *Guard) UserAt(name, router string) *Permissions {
	if name == Anonymous {
		return g.through(unrestricted(name), router, g.cfg.Node)
	}
	return g.through(g.current().permissions(name), router, g.cfg.Node)
}

// through restricts p by the grant of each router that a request passes through, and returns p.
func (g *Guard) through(p *Permissions, routers ...string) *Permissions {
	for _, router := range routers {
		if grant := g.Grant(router); grant != nil {
			p.via = append(p.via, hop{router, grant})
		}
	}
	return p
}

// Actor identifies the source of a request in the audit log.
type Actor struct {
	Via    string // ViaAMQP, ViaAdmin or ViaRouter
	Remote string // network address; may be empty
	User   string // may be empty
	Router string // set if Via is ViaRouter

	// These fields identify the holder of a JWT, because several holders may log in as the same user.
	Issuer  string // a name in State.Issuers
	Subject string
	Name    string // human-readable, but not unique; may be empty
}

func (g *Guard) auditFor(a Actor) *slog.Logger {
	attrs := []any{"interface", a.Via}
	fields := [][2]string{
		{"user", a.User}, {"issuer", a.Issuer}, {"subject", a.Subject}, {"subject_name", a.Name}, {"router", a.Router}, {"remote", a.Remote},
	}
	for _, kv := range fields {
		if kv[1] != "" {
			attrs = append(attrs, kv[0], RedactToken(kv[1][:min(len(kv[1]), 2*maxNameBytes)]))
		}
	}
	return g.cfg.Audit.With(attrs...)
}

// Audit records an event in the audit log, bypassing the log's rate limit. Use it only for events that cannot flood the log, for
// example because each event needs a Raft commit. attrs must not contain secrets.
func (g *Guard) Audit(a Actor, message string, attrs ...any) {
	g.auditFor(a).InfoContext(loglimit.Keep(), message, attrs...)
}

// Note is like Audit, but the log's rate limit may drop the record. Use it for events that destroy nothing, and that any user can
// cause at will.
func (g *Guard) Note(a Actor, message string, attrs ...any) { g.auditFor(a).Info(message, attrs...) }

// Denied counts a denial in the metrics, and records the denial in the audit log.
func (g *Guard) Denied(a Actor, reason error, attrs ...any) {
	g.CountDenial(a)
	g.auditFor(a).Warn("access denied", append(attrs, "reason", reason.Error())...)
}

// CountDenial counts a denial without an audit record. Use it for a denial that repeats with every message.
func (g *Guard) CountDenial(a Actor) { g.denials.WithLabelValues(a.Via).Inc() }
