package auth

import (
	"context"
	"time"
)

// Logins are checked against the node's copy of the cluster's users and roles, the State. A node that has just started may have
// no State, only the stale State that it persisted, or a State from before the first administrator was created. The node would
// then reject a correct password, so logins wait briefly for a newer State.

// These constants limit how long after Guard.Start a login waits for a State.
const (
	persistedStateWait = 2 * time.Second  // if the node has only a persisted State
	unknownUsersWait   = 10 * time.Second // if the node has no State, or the first administrator is still missing
)

// startupDeadlines holds the times at which persistedStateWait and unknownUsersWait end.
type startupDeadlines struct{ persistedState, unknownUsers time.Time }

// Start tells the Guard that the node is beginning to serve. For a short time afterward, logins wait for the cluster's users to
// arrive. The waits are divided by timeScale, which tests use to shorten them; zero means 1.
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

// shouldWaitForState reports whether a login of user should keep waiting for a newer State.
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

// canCheckCredentials reports whether s is complete enough to conclude that a user's credentials are wrong. s may be nil.
func (g *Guard) canCheckCredentials(s *State, user string) bool {
	switch {
	case s == nil:
		return false
	case g.cfg.FirstAdmin != "" && user == g.cfg.FirstAdmin:
		// If s has neither this user nor any administrator, this node is about to create the user, so it is too early to tell.
		return s.Users[user] != nil || s.HasAdministrator()
	case g.cfg.Required:
		// The cluster is new if s is empty. It is then too early to tell, because another node is about to create the first
		// administrator.
		return s.Version > 0 || len(s.Users) > 0
	}
	return true
}
