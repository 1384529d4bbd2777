package auth

import (
	"context"
	"time"
)

// A node that has just started may not know a user yet: it has no State, only the one that it has persisted, or one from
// before the first administrator was created. It would then call a right password wrong. So logins wait for a while.

// How long after Guard.Start logins wait.
const (
	persistedStateWait = 2 * time.Second  // for the State that replaces a persisted one
	unknownUsersWait   = 10 * time.Second // while no login of the user could succeed
)

// startupDeadlines are the times at which those waits end.
type startupDeadlines struct{ persistedState, unknownUsers time.Time }

// Start tells the Guard that the node begins to serve. Logins then wait briefly for the cluster's users. timeScale
// divides that time, for tests; zero means 1.
func (g *Guard) Start(timeScale int) {
	now := time.Now()
	scale := time.Duration(max(timeScale, 1))
	g.startup.Store(&startupDeadlines{
		persistedState: now.Add(persistedStateWait / scale),
		unknownUsers:   now.Add(unknownUsersWait / scale),
	})
}

// Load installs the encoded State that an earlier process has persisted.
func (g *Guard) Load(encoded []byte) error { return g.install(encoded, false) }

// awaitState returns the State against which to check a user's login, or ErrNoState.
func (g *Guard) awaitState(ctx context.Context, user string) (*State, error) {
	for g.shouldWaitForState(user) && ctx.Err() == nil {
		time.Sleep(10 * time.Millisecond)
	}
	s := g.State()
	if !g.canCheckCredentials(s, user) {
		return nil, ErrNoState
	}
	return s, nil
}

// shouldWaitForState reports whether a login should wait for another State.
func (g *Guard) shouldWaitForState(user string) bool {
	switch deadlines := g.startup.Load(); {
	case deadlines == nil:
		return false
	case !g.canCheckCredentials(g.State(), user):
		return time.Now().Before(deadlines.unknownUsers)
	default:
		return !g.received.Load() && time.Now().Before(deadlines.persistedState)
	}
}

// canCheckCredentials reports whether s, which may be nil, can tell that a user's credentials are wrong.
func (g *Guard) canCheckCredentials(s *State, user string) bool {
	switch {
	case s == nil:
		return false
	case g.cfg.FirstAdmin != "" && user == g.cfg.FirstAdmin:
		// This node is about to create the user.
		return s.Users[user] != nil || s.HasAdministrator()
	case g.cfg.Required:
		// If the cluster is new, another node is about to create the first administrator.
		return s.Version > 0 || len(s.Users) > 0
	}
	return true
}
