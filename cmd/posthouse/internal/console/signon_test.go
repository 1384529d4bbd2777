package console

import (
	"context"
	"encoding/json"
	"io"
	"maps"
	"net"
	"net/http"
	"net/http/cookiejar"
	"net/http/httptest"
	"net/url"
	"strings"
	"testing"
	"time"

	"golang.org/x/oauth2"

	"github.com/posthouse/posthouse/router/common/auth"
	"github.com/posthouse/posthouse/test/harness/issuer"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// signOnFixture is a console with the issuer "corp", whose groups "sre" and "dev" are bound to users of the same names.
type signOnFixture struct {
	t       *testing.T
	corp    *issuer.Issuer
	guard   *auth.Guard
	url     string
	browser *http.Client
}

func newSignOnFixture(t *testing.T) *signOnFixture {
	f := &signOnFixture{t: t, corp: issuer.Start(t), guard: auth.NewGuard(auth.Config{Required: true})}
	server := httptest.NewTLSServer(New(Config{
		Node: "a", Guard: f.guard,
		Client: func(*auth.Login, string) *admin.Client { return nil },
		Admit:  func(w http.ResponseWriter, r *http.Request, _ string, next http.HandlerFunc) { next(w, r) },
	}))
	t.Cleanup(server.Close)
	f.url = server.URL
	f.browser = server.Client()
	f.browser.Jar, _ = cookiejar.New(nil)
	f.browser.CheckRedirect = func(r *http.Request, _ []*http.Request) error {
		if r.URL.Path == "/authorize" {
			return http.ErrUseLastResponse
		}
		return nil
	}
	// A code is the challenge and the ID token.
	f.corp.Mux.HandleFunc("POST /token", func(w http.ResponseWriter, r *http.Request) {
		challenge, token, _ := strings.Cut(r.FormValue("code"), " ")
		if challenge != oauth2.S256ChallengeFromVerifier(r.FormValue("code_verifier")) {
			http.Error(w, "wrong verifier", http.StatusBadRequest)
			return
		}
		w.Header().Set("Content-Type", "application/json")
		json.NewEncoder(w).Encode(map[string]string{"access_token": "of-ada", "id_token": token})
	})

	keys, err := auth.ParseKeySet(f.corp.KeySet())
	f.check(err)
	state := auth.NewState()
	state.Version = 1
	state.Issuers = map[string]*auth.Issuer{"corp": {
		URL: f.corp.URL, Audience: issuer.Audience, CA: f.corp.CA, Keys: keys,
		AuthorizationEndpoint: f.corp.URL + "/authorize", TokenEndpoint: f.corp.URL + "/token",
		Console: &auth.ConsoleClient{ID: "console", CallbackURL: f.url + auth.ConsoleCallbackPath},
	}}
	for _, name := range []string{"sre", "dev"} {
		state.Users[name] = &auth.User{Logins: []auth.Binding{{Issuer: "corp", Claim: "groups", Value: name}}}
	}
	f.check(f.guard.Update(state.Encode(), true))
	return f
}

func (f *signOnFixture) check(err error) {
	f.t.Helper()
	if err != nil {
		f.t.Fatal(err)
	}
}

// authorize begins a sign-on, and returns the callback's query for Ada, of the group sre. changes alter her ID token.
func (f *signOnFixture) authorize(user string, changes issuer.Claims) url.Values {
	response, err := f.browser.Get(f.url + pageURL(signOnPath, "user", user, "next", "/console/publish"))
	f.check(err)
	defer response.Body.Close()
	location, err := response.Location()
	f.check(err)
	asked := location.Query()
	claims := issuer.Claims{"aud": "console", "nonce": asked.Get("nonce"), "sub": "17", "preferred_username": "ada", "groups": "sre"}
	maps.Copy(claims, changes)
	return url.Values{"state": {asked.Get("state")}, "code": {asked.Get("code_challenge") + " " + f.corp.Sign(claims)}}
}

// callBack expects the callback to lead to a page with the text.
func (f *signOnFixture) callBack(query url.Values, text string) {
	f.t.Helper()
	response, err := f.browser.Get(f.url + auth.ConsoleCallbackPath + "?" + query.Encode())
	f.check(err)
	defer response.Body.Close()
	if page, _ := io.ReadAll(response.Body); !strings.Contains(string(page), text) {
		f.t.Errorf("the page lacks %q:\n%s", text, page)
	}
}

func TestSignOnNamesThePersonAndOffersAChoiceOfUsers(t *testing.T) {
	f := newSignOnFixture(t)
	answer := f.authorize("", nil)
	f.callBack(answer, "ada as sre at node a")
	f.callBack(answer, "sign-in has expired")

	inBoth := issuer.Claims{"groups": []string{"sre", "dev"}}
	f.callBack(f.authorize("", inBoth), "Continue as dev")
	f.callBack(f.authorize("dev", inBoth), "ada as dev at node a")
}

func TestSignOnReadsMissingClaimsFromUserInfo(t *testing.T) {
	f := newSignOnFixture(t)
	withoutGroups := issuer.Claims{"groups": nil}
	f.callBack(f.authorize("", withoutGroups), "groups is missing")

	f.corp.Mux.HandleFunc("GET /userinfo", func(w http.ResponseWriter, r *http.Request) {
		if r.Header.Get("Authorization") != "Bearer of-ada" {
			w.WriteHeader(http.StatusUnauthorized)
		}
		json.NewEncoder(w).Encode(issuer.Claims{"sub": "17", "groups": []string{"Everyone", "dev"}})
	})
	f.callBack(f.authorize("", withoutGroups), "ada as dev at node a")
}

func TestSignOnRefusesWhatWasMeantForAnother(t *testing.T) {
	f := newSignOnFixture(t)
	f.callBack(f.authorize("dev", nil), "has no login that matches")
	f.callBack(f.authorize("", issuer.Claims{"nonce": "other"}), "belongs to another sign-in")
	f.callBack(f.authorize("", issuer.Claims{"aud": issuer.Audience}), "audience is")

	stolen := f.authorize("", nil)
	own := f.authorize("", nil)
	f.callBack(stolen, "began in another browser")
	own.Set("code", stolen.Get("code"))
	f.callBack(own, "refused the code")

	if cookies := f.browser.Jar.Cookies(&url.URL{Scheme: "https", Host: "127.0.0.1"}); len(cookies) > 0 {
		t.Errorf("the refusals left cookies: %v", cookies)
	}
}

func TestSessionsCountPerPersonAndEndWithTheToken(t *testing.T) {
	f := newSignOnFixture(t)
	s := newSessions("a")
	start := func(subject string) *http.Request {
		login := f.guard.Login(auth.ViaAdmin, "")
		f.check(login.Finish(login.JWT("sre", f.corp.Sign(issuer.Claims{"sub": subject, "groups": "sre"}))))
		r := httptest.NewRequest(http.MethodGet, "/", nil)
		r.AddCookie(&http.Cookie{Name: s.cookie, Value: s.start(login, time.Now())})
		return r
	}
	ada := start("ada")
	for range maxSessionsPerUser + 1 {
		start("bob")
	}
	if s.find(ada, time.Now()) == nil || len(s.byHash) != 1+maxSessionsPerUser {
		t.Errorf("there are %d sessions; want Ada's, and %d of Bob's", len(s.byHash), maxSessionsPerUser)
	}
	if s.find(ada, time.Now().Add(61*time.Minute)) != nil {
		t.Error("the session outlives its token")
	}
}

func TestSignOnWaitsForANewKeyAndToleratesClockSkew(t *testing.T) {
	f := newSignOnFixture(t)
	f.corp.Rotate()
	fetched, err := auth.Decode(f.guard.State().Encode())
	f.check(err)
	fetched.Issuers["corp"].Keys, err = auth.ParseKeySet(f.corp.KeySet())
	f.check(err)
	f.guard.OnUnknownKey(func(string) { _ = f.guard.Update(fetched.Encode(), true) })
	f.callBack(f.authorize("", issuer.Claims{"exp": time.Now().Unix() - 1}), "ada as sre at node a")
}

func TestSignOnHangsUpOnASilentIssuer(t *testing.T) {
	f := newSignOnFixture(t)
	silent, err := net.Listen("tcp", "127.0.0.1:0")
	f.check(err)
	defer silent.Close()
	state, err := auth.Decode(f.guard.State().Encode())
	f.check(err)
	state.Issuers["corp"].TokenEndpoint = "https://" + silent.Addr().String()
	f.check(f.guard.Update(state.Encode(), true))

	ctx, leave := context.WithCancel(t.Context())
	defer leave()
	callback, err := http.NewRequestWithContext(ctx, http.MethodGet, f.url+auth.ConsoleCallbackPath+"?"+f.authorize("", nil).Encode(), nil)
	f.check(err)
	go func() {
		if response, err := f.browser.Do(callback); err == nil {
			response.Body.Close()
		}
	}()
	conn, err := silent.Accept()
	f.check(err)
	defer conn.Close()
	leave()
	f.check(conn.SetDeadline(time.Now().Add(2 * exchangeTimeout)))
	_, err = io.ReadAll(conn)
	f.check(err)
}

func TestG13SignOnSessionEndsWithTheConsoleClient(t *testing.T) {
	for name, change := range map[string]func(*auth.Issuer){
		"removed":  func(i *auth.Issuer) { i.Console = nil },
		"replaced": func(i *auth.Issuer) { i.Console.ID = "another" },
	} {
		t.Run(name, func(t *testing.T) {
			f := newSignOnFixture(t)
			f.callBack(f.authorize("", nil), "ada as sre at node a")
			withAccessToken := f.guard.Login(auth.ViaAdmin, "")
			f.check(withAccessToken.Finish(withAccessToken.JWT("sre", f.corp.Sign(issuer.Claims{"sub": "bob", "groups": "sre"}))))

			state, err := auth.Decode(f.guard.State().Encode())
			f.check(err)
			change(state.Issuers["corp"])
			f.check(f.guard.Update(state.Encode(), true))

			response, err := f.browser.Get(f.url + "/console/publish")
			f.check(err)
			defer response.Body.Close()
			if page, _ := io.ReadAll(response.Body); strings.Contains(string(page), "ada as sre") {
				t.Error("the session outlives the console client")
			}
			if err := withAccessToken.Revoked(); err != nil {
				t.Errorf("a login that did not use the console client was revoked: %v", err)
			}
		})
	}
}
