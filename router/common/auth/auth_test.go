package auth

import (
	"bytes"
	"errors"
	"fmt"
	"log/slog"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/posthouse/posthouse/router/common/loglimit"
)

func guardWith(t testing.TB, cfg Config, edit func(*State)) *Guard {
	t.Helper()
	s, g := NewState(), NewGuard(cfg)
	s.Version, s.Key = 5, []byte("key")
	edit(s)
	if err := g.Update(s.Encode(), false); err != nil {
		t.Fatal(err)
	}
	return g
}

func TestG13UserVariableCannotFormAList(t *testing.T) {
	g := guardWith(t, Config{Required: true}, func(s *State) {
		s.Roles["own"] = &Role{Forward: []string{"${user}/#", "public"}}
		s.Users["orders,x"] = &User{Roles: []string{"own"}}
	})
	if got := g.User("orders,x").Patterns(Forward); len(got) != 1 || got[0] != "public" {
		t.Errorf("got %q, want only public", got)
	}
}

func TestUserVariableMatchesOnlyTheUsersOwnAddresses(t *testing.T) {
	g := guardWith(t, Config{Required: true}, func(s *State) {
		s.Roles["own"] = &Role{Send: []string{"inbox/${user}/#", "dotted.${user}.#", "dev-${user}"}}
		s.Users["a"], s.Users["a.b"] = &User{Roles: []string{"own"}}, &User{Roles: []string{"own"}}
	})
	for _, x := range []struct {
		user, address string
		allowed       bool
	}{
		{"a", "inbox/a/x", true}, {"a", "inbox/a", true}, {"a", "dotted.a.b.x", true}, {"a", "dev-a", true},
		{"a.b", "inbox/a.b/x", true},
		{"a", "inbox/a.b/x", false}, {"a", "inbox/ab", false}, {"a", "inbox/${user}/x", false},
		{"a.b", "dotted.a.b.x", false}, // it belongs to user a
		{"unknown", "inbox/unknown/x", false}, {Anonymous, "inbox/anonymous/x", false},
	} {
		p := g.User(x.user)
		if err := p.Check(Send, x.address); (err == nil) != x.allowed || p.Check(Receive, x.address) == nil {
			t.Errorf("%+v: %v", x, err)
		}
	}
	for _, name := range []string{"", "*", "a/#", "$operator", "${user}", "a:b", Anonymous, " a", "a\n"} {
		if CheckUserName(name) == nil {
			t.Errorf("%q is accepted as a user name", name)
		}
	}
}

func TestMostSpecificGrantDecidesARoutersUsers(t *testing.T) {
	g := guardWith(t, Config{Node: "a", Members: []string{"a"}}, func(s *State) {
		s.Routers["edge-*"] = &Grant{Users: []string{"*"}, Addresses: []string{"#"}}
		s.Routers["edge-lab*"] = &Grant{Users: []string{"lab-*"}}
		s.Routers["edge-lab1"] = &Grant{Users: []string{"one"}}
	})
	for _, x := range []struct {
		router, user string
		allowed      bool
	}{
		{"a", "x", true}, {"edge-1", "x", true}, {"edge-lab2", "lab-x", true}, {"edge-lab1", "one", true},
		{"edge-1", QueueOwner, false}, {"edge-lab2", "x", false}, {"edge-lab1", "lab-x", false}, {"other", "x", false},
	} {
		if err := g.Router(x.router).CheckUser(x.user); (err == nil) != x.allowed {
			t.Errorf("%+v: %v", x, err)
		}
	}
}

// A partitioned node that still has an old version cannot bring a removed user back.
func TestOlderStateIsIgnored(t *testing.T) {
	g := guardWith(t, Config{}, func(*State) {})
	older := NewState()
	older.Version, older.Key, older.Users["removed"] = 4, []byte("key"), &User{}
	if err := g.Update(older.Encode(), false); err != nil || g.State().Version != 5 {
		t.Errorf("version %d, %v", g.State().Version, err)
	}
	older.Key = []byte("another cluster")
	if err := g.Update(older.Encode(), false); err != nil || g.State().Version != 4 {
		t.Errorf("the state of a rebuilt cluster: version %d, %v", g.State().Version, err)
	}
	if g.Update([]byte(`{"version": 9, "users": {"x": null}}`), true) == nil {
		t.Error("a null user is accepted")
	}
}

// An unknown user cannot be told from a known one by the salt.
func TestUnknownUsersHaveStableSalts(t *testing.T) {
	salt := func(user string) []byte {
		v, err := guardWith(t, Config{}, func(*State) {}).Login(ViaAMQP, "10.0.0.1:1").Verifiers(user)
		if err != nil {
			t.Fatal(err)
		}
		salt, _, _, _ := v[0].Keys("SCRAM-SHA-512")
		return salt
	}
	if first := salt("x"); !bytes.Equal(first, salt("x")) || bytes.Equal(first, salt("y")) {
		t.Error("the salt must depend on the name, and not on the node")
	}
}

// Failures that need no guess cannot flood the audit log, nor hide a guess in it.
func TestFailedLoginRecordsAreBounded(t *testing.T) {
	var log strings.Builder
	limited := loglimit.New(slog.NewTextHandler(&log, nil))
	g := guardWith(t, Config{Audit: slog.New(limited)}, func(*State) {})
	for range 5000 {
		g.LoginFailed(Actor{Via: ViaAdmin}, errors.New("no credentials"))
	}
	_, token := NewToken()
	l := g.Login(ViaAdmin, "10.0.0.1:1")
	l.Finish(l.Password(token, ""))
	limited.Flush()
	if text := log.String(); strings.Count(text, "\n") > 1000 || !strings.Contains(text, "10.0.0.1") || strings.Contains(text, token) {
		t.Errorf("want a bounded log that ends with the guess, without its token; got %d bytes", len(text))
	}
}

func TestFirstLoginOfEachUserIsRecorded(t *testing.T) {
	var log strings.Builder
	limited := loglimit.New(slog.NewTextHandler(&log, nil))
	g := guardWith(t, Config{Audit: slog.New(limited)}, func(s *State) {
		for i := range 500 {
			s.Users[fmt.Sprint("pump-", i)] = NewUser()
		}
	})
	for name := range g.State().Users {
		for range 4 {
			l := g.Login(ViaAMQP, "10.0.0.1:1")
			l.Finish(l.Certificate(name, "01"))
		}
	}
	limited.Flush()
	for name := range g.State().Users {
		if !strings.Contains(log.String(), `"logged in" interface=amqp user=`+name+" ") {
			t.Fatalf("no record of %s", name)
		}
	}
	if !strings.Contains(log.String(), "left out") {
		t.Error("repeated logins are not limited")
	}
}

func TestAnonymousClientsNeedAGrantToCreate(t *testing.T) {
	g := guardWith(t, Config{Node: "edge", Members: []string{"a"}}, func(s *State) {
		s.Routers["edge"] = &Grant{Addresses: []string{"site/#"}}
	})
	if p := g.User(Anonymous); p.Check(Send, "site/x") != nil || p.Check(Create, "site/x") == nil {
		t.Error("want send permitted, and create denied")
	}
}

func TestG13RemovalOutranksTheRemovedMember(t *testing.T) {
	list := func(formation, source string, version uint64, names, removed string) Members {
		return Members{Formation: formation, Source: source, Version: version, Names: strings.Fields(names), Removed: strings.Fields(removed)}
	}
	before, removal := list("old", "c", 1, "a b c", ""), list("old", "a", 4, "a b d", "c")
	recovered, added := list("new", "c", 1000, "a b c", ""), list("old", "c", 5, "a b c d", "")
	for name, tc := range map[string]struct {
		lists            []Members
		want             Members
		mustDiscardCache bool
	}{
		"removal first":           {[]Members{before, removal, recovered}, removal, false},
		"removal last":            {[]Members{before, recovered, removal, recovered}, removal, true},
		"recovery, stale member":  {[]Members{recovered, list("old", "a", 3, "a b c", "e")}, recovered, false},
		"added again, stale list": {[]Members{removal, added, removal}, added, false},
		"restore with new names":  {[]Members{before, list("new", "x", 1000, "x", "a b c"), removal}, list("new", "x", 1000, "x", "a b c"), false},
		"each removes the other":  {[]Members{removal, list("new", "c", 1000, "c", "a b")}, removal, false},
	} {
		g := NewGuard(Config{Node: "r", Members: []string{"*"}})
		for _, m := range tc.lists {
			g.LearnMembers(m)
		}
		if got := *g.Members(); got.Version != tc.want.Version || g.MustDiscardCache() != tc.mustDiscardCache {
			t.Errorf("%s: wrong list %+v, must discard the cache: %t", name, got, g.MustDiscardCache())
		}
	}
}

func TestG13TrustFollowsTheMembers(t *testing.T) {
	g := guardWith(t, Config{Node: "r", Members: []string{"a", "b"}}, func(s *State) {
		s.Routers["*"] = &Grant{Interior: true, Addresses: []string{"#"}}
	})
	changes := 0
	g.Watch(func() { changes++ })
	g.LearnMembers(Members{Version: 5, Names: []string{"b", "d"}, Removed: []string{"a"}})
	g.LearnMembers(Members{Version: 4, Names: []string{"a", "b"}})
	g.LearnMembers(Members{Version: 6, Names: []string{"b", "d"}, Removed: []string{"a"}})
	if g.Trusts("a") || !g.Trusts("b") || !g.Trusts("d") || g.Trusts("e") || changes != 1 {
		t.Errorf("wrong trust with %+v, after %d notifications", g.Members(), changes)
	}
	if g.Admit("a", true) == nil || g.Grant("a").AllowsAddress("x") || g.Admit("e", true) != nil {
		t.Error("the grant * must apply to every router except a removed member")
	}
	g.LearnMembers(Members{Version: 7, Names: []string{"a", "b", "d"}})
	if !g.Trusts("a") {
		t.Error("a member that was added again is not trusted")
	}

	member := NewGuard(Config{Node: "b", Members: []string{"b"}})
	member.SetMembers(Members{Version: 1, Names: []string{"b", "c"}})
	member.LearnMembers(Members{Version: 9, Names: []string{"evil"}, Removed: []string{"c"}})
	if member.Trusts("evil") || !member.Trusts("c") {
		t.Error("a member took the list of another router")
	}
}

// A login that outlives its request, such as a console session, ends when its token expires.
func TestLoginExpiresWithItsToken(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		token, secret := NewToken()
		token.Expires = time.Now().Add(time.Hour)
		l := guardWith(t, Config{Required: true}, func(s *State) { s.Users["a"] = &User{Tokens: []Token{token}} }).Login(ViaAdmin, "")
		if err := errors.Join(l.Finish(l.Token(secret)), l.Revoked()); err != nil {
			t.Fatal(err)
		}
		time.Sleep(time.Hour + time.Second)
		if err := l.Revoked(); err != ErrToken {
			t.Errorf("got %v, want ErrToken", err)
		}
	})
}

// A node with a new disk would end the links of the edge's clients, because it knows none of their users.
func TestG16EdgeIsNotAdmittedBeforeTheUsersAreKnown(t *testing.T) {
	g := NewGuard(Config{Node: "a", Required: true})
	if err := g.Admit("e", false); !errors.Is(err, ErrNoState) {
		t.Errorf("got %v, want ErrNoState", err)
	}
	if err := g.Update(NewState().Encode(), false); err != nil {
		t.Fatal(err)
	}
	if err := g.Admit("e", false); err != nil {
		t.Error(err)
	}
}
