package auth

import (
	"errors"
	"testing"
	"testing/synctest"
	"time"
)

// stateWithAdmin returns the encoded State of a cluster whose first administrator has been created.
func stateWithAdmin() []byte {
	s := NewState()
	s.Version = 2
	s.Users["admin"] = NewUser()
	return s.Encode()
}

func TestLoginWaitsForTheUsersOfAStartingNode(t *testing.T) {
	withoutAdmin := NewState()
	withoutAdmin.Version = 1
	for name, test := range map[string]struct {
		cfg     Config
		prepare func(*Guard) error
		wait    time.Duration // if the users never arrive
		judges  bool          // it then answers from what it has
	}{
		"no state":    {Config{Required: true}, func(*Guard) error { return nil }, unknownUsersWait, false},
		"new cluster": {Config{Required: true}, func(g *Guard) error { return g.Update(nil, false) }, unknownUsersWait, false},
		"cluster without an administrator": {
			Config{FirstAdmin: "admin"}, func(g *Guard) error { return g.Update(withoutAdmin.Encode(), false) }, unknownUsersWait, false,
		},
		"persisted state": {Config{Required: true}, func(g *Guard) error { return g.Load(withoutAdmin.Encode()) }, persistedStateWait, true},
	} {
		start := func(t *testing.T) *Guard {
			g := NewGuard(test.cfg)
			if err := test.prepare(g); err != nil {
				t.Fatal(err)
			}
			g.Start(0)
			return g
		}
		t.Run(name+", users arrive", func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				g := start(t)
				time.AfterFunc(time.Second, func() { g.Update(stateWithAdmin(), false) })
				if err := g.Login(ViaAdmin, "").Certificate("admin", "01"); err != nil {
					t.Error(err)
				}
			})
		})
		t.Run(name+", no quorum", func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				g, began := start(t), time.Now()
				err := g.Login(ViaAdmin, "").Certificate("admin", "01")
				if waited := time.Since(began); waited != test.wait || err == nil || errors.Is(err, ErrNoState) == test.judges {
					t.Errorf("got %v after %v; want a wait of %v, and ErrNoState: %t", err, waited, test.wait, !test.judges)
				}
			})
		})
	}
}
