package auth

import (
	"bytes"
	"context"
	"crypto/ed25519"
	"crypto/rand"
	"crypto/rsa"
	"crypto/x509"
	"encoding/base64"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/go-jose/go-jose/v4"

	"github.com/posthouse/posthouse/test/harness/issuer"
	"github.com/posthouse/posthouse/test/harness/testenv"
)

// trusting adds the issuer corp, whose subject pod is the user billing and whose group sre is the user on-call.
func trusting(t testing.TB, corp *issuer.Issuer) func(*State) {
	t.Helper()
	keys, err := ParseKeySet(corp.KeySet())
	if err != nil {
		t.Fatal(err)
	}
	return func(s *State) {
		console := &ConsoleClient{ID: "console", Secret: "client secret"}
		s.Issuers = map[string]*Issuer{"corp": {URL: corp.URL, Audience: issuer.Audience, Keys: keys, Console: console}}
		s.Users["billing"] = &User{Logins: []Binding{{"corp", "sub", "pod"}}}
		s.Users["on-call"] = &User{Logins: []Binding{{"corp", "groups", "sre"}}}
	}
}

func logInWithJWT(g *Guard, user, token string) (*Login, error) {
	l := g.Login(ViaAdmin, "192.0.2.1:1")
	return l, l.Finish(l.JWT(user, token))
}

func wantReason(t *testing.T, what string, err error, reason string) {
	t.Helper()
	if !strings.Contains(fmt.Sprint(err), reason) {
		t.Errorf("%s: got %v, want %q", what, err, reason)
	}
}

func TestG13InvalidJWTIsRefusedWithItsReason(t *testing.T) {
	corp := issuer.New(t)
	with := func(claim string, value any) string { return corp.Sign(issuer.Claims{"sub": "pod", claim: value}) }
	valid := strings.Split(with("sub", "pod"), ".")
	other := strings.Split(with("sub", "other"), ".")
	header := func(text string) string { return base64.RawURLEncoding.EncodeToString([]byte(text)) }
	for _, x := range []struct{ name, token, reason string }{
		{"another subject", with("sub", "other"), "no login that matches"},
		{"another audience", with("aud", "kubernetes"), "audience"},
		{"no audience", with("aud", nil), "audience"},
		{"an ID token", with("aud", "console"), "audience"},
		{"another issuer", with("iss", corp.URL+"/"), "not configured"},
		{"no subject", with("sub", nil), "no subject"},
		{"an event", with("events", issuer.Claims{}), "another event"},
		{"no expiry", with("exp", nil), "no expiry"},
		{"expired", with("exp", time.Now().Add(-2*clockSkew).Unix()), "expired at"},
		{"early", with("nbf", time.Now().Add(time.Hour).Unix()), "not valid yet"},
		{"malformed", with("exp", "soon"), "well-formed"},
		{"too long", with("padding", strings.Repeat("x", MaxJWTBytes)), "the limit is"},
		{"another key", issuer.New(t).Sign(issuer.Claims{"sub": "pod"}), "key is unknown"},
		{"edited", other[0] + "." + valid[1] + "." + other[2], "signature does not match"},
		{"deep header", header(`{"alg":"ES256","x":`+nestedLists(100)+`}`) + "." + valid[1] + "." + valid[2], "opening brackets"},
		{"issuer in capitals", corp.Sign(issuer.Claims{"sub": "pod", "iss": nil, "ISS": corp.URL}), "not configured"},
		{"unsigned", header(`{"alg":"none"}`) + "." + valid[1] + ".", "algorithm"},
		{"symmetric", header(`{"alg":"HS256"}`) + "." + valid[1] + "." + valid[2], "algorithm"},
	} {
		var log bytes.Buffer
		g := guardWith(t, Config{Audit: slog.New(slog.NewTextHandler(&log, nil))}, trusting(t, corp))
		_, err := logInWithJWT(g, "billing", x.token)
		wantReason(t, x.name, err, x.reason)
		if !IsJWT(x.token) {
			t.Errorf("%s: taken for a password", x.name)
		}

		_, _ = logInWithJWT(g, x.token, x.token) // by mistake also as the user name
		payload := strings.Split(x.token, ".")[1]
		if !strings.Contains(log.String(), x.reason) || strings.Contains(log.String(), payload[:20]) {
			t.Errorf("%s: want the reason and no token in the log:\n%s", x.name, &log)
		}
	}
}

func TestJWTChoosesItsUser(t *testing.T) {
	corp := issuer.New(t)
	g := guardWith(t, Config{}, trusting(t, corp))
	l, err := logInWithJWT(g, "", corp.Sign(issuer.Claims{"sub": "17", "email": "ann@example.com", "groups": []string{"sre"}})+"\n")
	want := Actor{Via: ViaAdmin, Remote: "192.0.2.1:1", User: "on-call", Issuer: "corp", Subject: "17", Name: "ann@example.com"}
	if err != nil || l.Actor() != want {
		t.Errorf("got %+v, %v; want %+v", l.Actor(), err, want)
	}
	both := corp.Sign(issuer.Claims{"sub": "pod", "groups": []string{"sre"}})
	_, err = logInWithJWT(g, "", both)
	wantReason(t, "two users", err, "several users (billing, on-call)")
	if _, err := logInWithJWT(g, "billing", both); err != nil {
		t.Error(err)
	}
	_, err = logInWithJWT(g, "", corp.Sign(issuer.Claims{"sub": "17", "email": "ann@example.com"}))
	wantReason(t, "no user", err, "matches no user")
	wantReason(t, "no email_verified", err, "email_verified is not true")
}

// Two Kubernetes clusters have the same URL and the same subjects.
func TestG13IssuersWithOneURLStayApart(t *testing.T) {
	staging := issuer.New(t)
	g := guardWith(t, Config{}, func(s *State) {
		trusting(t, staging)(s)
		second := s.Issuers["corp"]
		trusting(t, issuer.New(t))(s)
		s.Issuers["staging"] = second
		s.Users["tester"] = &User{Logins: []Binding{{"staging", "sub", "pod"}}}
	})
	if l, err := logInWithJWT(g, "", staging.Sign(issuer.Claims{"sub": "pod"})); err != nil || l.Actor().User != "tester" {
		t.Errorf("got %+v, %v; want only tester", l.Actor(), err)
	}
}

func TestBindingMatchesExactly(t *testing.T) {
	claims := map[string]any{
		"sub": "a b", "scope": "read write", "groups": []any{map[string]any{}, "sre"},
		"kubernetes.io": map[string]any{"namespace": "shop"}, "email": "ann@example.com", "email_verified": false,
	}
	for binding, want := range map[string]bool{
		"sub=a b": true, "scope=write": true, "groups=sre": true, "kubernetes.io.namespace=shop": true,
		"sub=a": false, "scope=writ": false, "groups=SRE": false, "kubernetes.io=shop": false, "email=ann@example.com": false,
	} {
		claim, value, _ := strings.Cut(binding, "=")
		if got := (Binding{Claim: claim, Value: value}).matches(claims); got != want {
			t.Errorf("%s: got %t", binding, got)
		}
	}
}

func TestG13IDTokenMustAnswerTheConsolesRequest(t *testing.T) {
	corp := issuer.New(t)
	g := guardWith(t, Config{}, trusting(t, corp))
	try := func(claim string, value any) error {
		token := corp.Sign(issuer.Claims{"sub": "pod", "aud": "console", "nonce": "n", claim: value})
		return g.Login(ViaAdmin, "").IDToken("", token, "n", userInfo(issuer.Claims{"sub": "pod", "nonce": "n"}))
	}
	if err := try("azp", "console"); err != nil {
		t.Error(err)
	}
	wantReason(t, "no nonce", try("nonce", nil), "nonce")
	wantReason(t, "an access token", try("aud", issuer.Audience), "audience")
	wantReason(t, "another client", try("azp", "wiki"), "issued to client")
}

func userInfo(claims issuer.Claims) UserInfoFunc {
	return func() (map[string]any, error) { return claims, nil }
}

func TestG13UserInfoAddsOnlyWhatTheIDTokenLacks(t *testing.T) {
	type claims = issuer.Claims
	const ann, bob = "ann@example.com", "bob@example.com"
	corp := issuer.New(t)
	down := func() (map[string]any, error) { return nil, errors.New("status 503") }
	for _, x := range []struct {
		name              string
		token             claims
		info              UserInfoFunc
		wantUser, wantLog string
	}{
		{"a group", nil, userInfo(claims{"sub": "17", "groups": "sre"}), "on-call", ""},
		{"another subject", nil, userInfo(claims{"sub": "18", "groups": "sre"}), "", "another subject"},
		{"no subject", nil, userInfo(nil), "", "another subject"},
		{"a claim of the token", claims{"groups": "dev"}, userInfo(claims{"sub": "17", "groups": "sre"}), "", ""},
		{"a verified email", claims{"email": ann}, userInfo(claims{"sub": "17", "email": ann, "email_verified": true}), "ann", ""},
		{"another verified email", claims{"email": ann}, userInfo(claims{"sub": "17", "email": bob, "email_verified": true}), "", ""},
		{"an unverified email", claims{"email_verified": true}, userInfo(claims{"sub": "17", "email": ann}), "", ""},
		{"a failure", claims{"groups": "sre"}, down, "on-call", "status 503"},
		{"a null claim", claims{"groups": json.RawMessage("null")}, userInfo(claims{"sub": "17", "groups": "sre"}), "on-call", ""},
		{"not needed", claims{"groups": "sre", "email": bob}, nil, "on-call", ""},
	} {
		var log bytes.Buffer
		g := guardWith(t, Config{Audit: slog.New(slog.NewTextHandler(&log, nil))}, func(s *State) {
			trusting(t, corp)(s)
			s.Users["ann"] = &User{Logins: []Binding{{"corp", "email", ann}}}
			s.Users["service"] = &User{Logins: []Binding{{"corp", "client_id", "billing"}}}
		})
		token := claims{"sub": "17", "aud": "console", "nonce": "n"}
		maps.Copy(token, x.token)
		l := g.Login(ViaAdmin, "")
		err := l.IDToken("", corp.Sign(token), "n", x.info)
		if l.Actor().User != x.wantUser || (err == nil) != (x.wantUser != "") || !strings.Contains(log.String(), x.wantLog) {
			t.Errorf("%s: got user %q, %v; want user %q, and %q in the log:\n%s", x.name, l.Actor().User, err, x.wantUser, x.wantLog, &log)
		}
	}
}

func TestUserInfoIsNotFetchedIfTheNamedUserMatches(t *testing.T) {
	corp := issuer.New(t)
	g := guardWith(t, Config{}, trusting(t, corp))
	withoutGroups := corp.Sign(issuer.Claims{"sub": "pod", "aud": "console", "nonce": "n"})
	err := g.Login(ViaAdmin, "").IDToken("billing", withoutGroups, "n", func() (map[string]any, error) {
		t.Error("UserInfo was fetched")
		return nil, errors.New("status 503")
	})
	if err != nil {
		t.Error(err)
	}
}

func TestRefusalNamesTheTestedClaimsAndTheirValues(t *testing.T) {
	corp := issuer.New(t)
	g := guardWith(t, Config{}, trusting(t, corp))
	for want, claims := range map[string]issuer.Claims{
		"groups is missing, sub is 17": {"sub": "17"},
		"groups is [/sre /dev]":        {"sub": "17", "groups": []string{"/sre", "/dev"}},
		"groups is only a link":        {"sub": "17", "_claim_names": issuer.Claims{"groups": "src1"}},
	} {
		for _, user := range []string{"", "on-call", "unknown"} {
			_, err := logInWithJWT(g, user, corp.Sign(claims))
			wantReason(t, "as "+user, err, want)
		}
	}
}

func TestCertificateOfAKeyIsIgnored(t *testing.T) {
	plain := issuer.New(t).KeySet()
	want, _ := ParseKeySet(plain)
	for _, member := range []string{`"x5c":["AAAA"]`, `"x5t":"AA=="`, `"x5t#S256":"AA=="`, `"x5u":":"`} {
		got, err := ParseKeySet(bytes.Replace(plain, []byte(`"kty"`), []byte(member+`,"kty"`), 1))
		if err != nil || !got.Equal(want) {
			t.Errorf("with %s: got %v, %v", member, got, err)
		}
	}
}

func TestStaleTokensAndNewKeysAreNoGuesses(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		corp := issuer.New(t)
		g := guardWith(t, Config{}, trusting(t, corp))
		var asked []string
		g.OnUnknownKey(func(name string) { asked = append(asked, name) })
		expired := corp.Sign(issuer.Claims{"sub": "pod", "exp": 1})
		corp.Rotate()
		start := time.Now()
		for range 2 * allowedFailures {
			_, _ = logInWithJWT(g, "billing", expired)
			if _, err := logInWithJWT(g, "billing", corp.Sign(nil)); !errors.Is(err, ErrUnknownKey) {
				t.Fatal(err)
			}
		}
		if time.Since(start) > 0 || !slices.Contains(asked, "corp") {
			t.Errorf("delayed by %s, and asked for the keys of %q", time.Since(start), asked)
		}
	})
}

func TestG13LongRequestEndsWithItsJWT(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		corp := issuer.New(t)
		l, err := logInWithJWT(guardWith(t, Config{}, trusting(t, corp)), "", corp.Sign(issuer.Claims{"sub": "pod"}))
		if err != nil {
			t.Fatal(err)
		}
		time.Sleep(time.Hour + 2*clockSkew)
		wantReason(t, "an hour later", l.Revoked(), "expired")
	})
}

func TestG13EdgeVerifiesJWTsWithoutTheClientSecret(t *testing.T) {
	corp := issuer.New(t)
	edge := guardWith(t, Config{}, func(s *State) {
		trusting(t, corp)(s)
		s.Routers["edge"] = &Grant{Users: []string{"billing"}}
		*s = *s.Restrict("edge")
	})
	if bytes.Contains(edge.State().Encode(), []byte("client secret")) {
		t.Error("the edge has the client secret")
	}
	if l, err := logInWithJWT(edge, "", corp.Sign(issuer.Claims{"sub": "pod", "groups": "sre"})); err != nil || l.Actor().User != "billing" {
		t.Errorf("got %+v, %v; want only the granted user", l.Actor(), err)
	}
}

func TestKeySetHoldsOnlyStrongPublicSigningKeys(t *testing.T) {
	short, err := rsa.GenerateKey(rand.Reader, 1024)
	if err != nil {
		t.Fatal(err)
	}
	parse := func(key any) error {
		document, _ := json.Marshal(jose.JSONWebKeySet{Keys: []jose.JSONWebKey{{Key: key}}})
		_, err := ParseKeySet(document)
		return err
	}
	wantReason(t, "private", parse(short), "only public keys")
	wantReason(t, "symmetric", parse([]byte("secret")), "only public keys")
	wantReason(t, "short", parse(short.Public()), "0 usable")
	_, err = ParseKeySet(bytes.ReplaceAll(issuer.New(t).KeySet(), []byte(`"sig"`), []byte(`"enc"`)))
	wantReason(t, "for encryption", err, "0 usable")
}

func TestG13EmailMatchesOnlyIfVerified(t *testing.T) {
	for verified, want := range map[any]bool{nil: false, false: false, "false": false, true: true, "true": true} {
		claims := map[string]any{"email": "ann@example.com"}
		if verified != nil {
			claims["email_verified"] = verified
		}
		if got := (Binding{Claim: "email", Value: "ann@example.com"}).matches(claims); got != want {
			t.Errorf("email_verified %#v: got %t", verified, got)
		}
	}
}

func TestG13LogoutTokenIsRefused(t *testing.T) {
	corp := issuer.New(t)
	corp.Options.WithType("logout+jwt")
	_, err := logInWithJWT(guardWith(t, Config{}, trusting(t, corp)), "", corp.Sign(issuer.Claims{"sub": "pod"}))
	wantReason(t, "a logout token", err, "reports a logout")
}

func TestForgedTokensDoNotStarveValidOnes(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		corp := issuer.New(t)
		g := guardWith(t, Config{}, trusting(t, corp))
		valid := corp.Sign(issuer.Claims{"sub": "pod"})
		forged := valid[:strings.LastIndex(valid, ".")] + ".AAAA"
		var refreshes atomic.Int64
		g.OnUnknownKey(func(string) { refreshes.Add(1) })
		for range allowedFailures + 1 {
			_, _ = logInWithJWT(g, "", forged)
		}
		if refreshes.Load() == 0 {
			t.Error("a wrong signature has caused no fetch")
		}

		// With a full waiting list, only a login in another line gets a place.
		g.hashing.Count = 1
		g.hashing.MaxWaiting = 3
		release, _ := g.hashing.Acquire(t.Context(), "busy")
		time.AfterFunc(time.Second, release)
		for range g.hashing.MaxWaiting {
			go func() { _ = g.Login(ViaAdmin, "192.0.2.1:1").JWT("", forged) }()
		}
		synctest.Wait()
		_, err := logInWithJWT(g, "", issuer.New(t).Sign(nil))
		wantReason(t, "an unknown key needs no slot", err, "key is unknown")
		if err := g.Login(ViaAdmin, "192.0.2.2:1").JWT("", valid); err != nil {
			t.Error(err)
		}
		synctest.Wait()
	})
}

func nestedLists(depth int) string { return strings.Repeat("[", depth) + strings.Repeat("]", depth) }

func forge(header, claims string) string {
	encode := base64.RawURLEncoding.EncodeToString
	return encode([]byte(header)) + "." + encode([]byte(claims)) + ".AAAA"
}

// Thousands of logins may wait for their turns, and none of them has proved anything.
func TestG07ForgedTokenIsNotDecodedBeforeItsTurn(t *testing.T) {
	corp := issuer.New(t)
	g := guardWith(t, Config{}, trusting(t, corp))
	g.hashing.Count = 0 // no turn ever comes
	left, leave := context.WithCancel(t.Context())
	leave()
	const header = `{"alg":"ES256"}`
	claims := func(audience string) string { return fmt.Sprintf(`{"iss":%q,"aud":%s}`, corp.URL, audience) }
	objects := "[" + strings.Repeat(`{"":0},`, 1600) + "0]"
	for name, token := range map[string]string{
		"deep header":       forge(`{"alg":"ES256","x":`+nestedLists(5000)+`}`, claims(`""`)),
		"objects in header": forge(`{"alg":"ES256","x":`+objects+`}`, claims(`""`)),
		"strings in header": forge(`{"alg":"ES256","x":[`+strings.Repeat(`"a",`, 2800)+`0]}`, claims(`""`)),
		"deep claims":       forge(header, claims(nestedLists(5000))),
		"objects in claims": forge(header, claims(objects)),
	} {
		allocations := testing.AllocsPerRun(1, func() {
			if err := g.LoginContext(left, ViaAMQP, "192.0.2.1:1").JWT("", token); err == nil || len(token) > MaxJWTBytes {
				t.Errorf("%s: a token of %d bytes got %v", name, len(token), err)
			}
		})
		if allocations > 200 {
			t.Errorf("%s: %v allocations", name, allocations)
		}
	}
}

func TestTokensOfRealIssuersFit(t *testing.T) {
	corp := issuer.New(t)
	corp.Options.WithHeader("x5t", strings.Repeat("t", 27))
	corp.Options.WithHeader("x5c", [][]byte{selfSigned(t), selfSigned(t), selfSigned(t)})
	g := guardWith(t, Config{}, trusting(t, corp))
	clients := issuer.Claims{}
	for i := range 150 {
		clients[fmt.Sprint("client-", i)] = issuer.Claims{"roles": []string{"view"}}
	}
	for name, claims := range map[string]issuer.Claims{
		"Entra ID":   {"sub": "pod", "groups": slices.Repeat([]string{"5f0c91ab-0000-4000-8000-123456789abc"}, 200)},
		"Keycloak":   {"sub": "pod", "resource_access": clients},
		"Kubernetes": {"sub": "pod", "kubernetes.io": issuer.Claims{"pod": issuer.Claims{"name": "billing-0"}}},
	} {
		if _, err := logInWithJWT(g, "", corp.Sign(claims)); err != nil {
			t.Errorf("%s: %v", name, err)
		}
	}
}

func selfSigned(t *testing.T) []byte {
	public, private, _ := ed25519.GenerateKey(nil)
	template := new(x509.Certificate)
	certificate, err := x509.CreateCertificate(rand.Reader, template, template, public, private)
	if err != nil {
		t.Fatal(err)
	}
	return certificate
}

// FuzzToken sends the input as the header and claims of a token, and its header also as a whole credential.
func FuzzToken(f *testing.F) {
	corp := issuer.New(f)
	g := guardWith(f, Config{}, trusting(f, corp))
	claims := fmt.Sprintf(`{"iss":%q,"sub":"pod","aud":[%q],"exp":9999999999}`, corp.URL, issuer.Audience)
	f.Add(`{"alg":"ES256","typ":"JWT"}`, claims)
	f.Add(`{"alg":"RS256","kid":"1","x5c":["AAAA"],"jwk":{"kty":"RSA","n":"AQAB","e":"AQAB"}}`, claims)
	f.Add(`{"alg":"EdDSA","crit":["b64"],"b64":false}`, claims)
	f.Add("pht_abc_def", `{"iss":[[{}]]}`)
	f.Fuzz(func(t *testing.T, header, claims string) {
		testenv.LimitCost(t, len(header)+len(claims))
		for _, token := range []string{forge(header, claims), header} {
			login := func() *Login { return g.Login(ViaAdmin, "") }
			if login().JWT("", token) == nil || login().IDToken("", token, "n", nil) == nil || login().Token(token) == nil {
				t.Errorf("%q has logged in", token)
			}
		}
	})
}

// FuzzSignedClaims covers what follows a right signature: a token's holder can often choose some of its claims.
func FuzzSignedClaims(f *testing.F) {
	corp := issuer.New(f)
	g := guardWith(f, Config{}, trusting(f, corp))
	f.Add(`{"sub":"pod","exp":1e300,"email":"a@example.com","email_verified":"true"}`)
	f.Add(`{"sub":"17","groups":["sre",{}],"aud":["posthouse"],"nbf":-1}`)
	f.Fuzz(func(t *testing.T, text string) {
		testenv.LimitCost(t, len(text))
		var claims issuer.Claims
		if json.Unmarshal([]byte(text), &claims) != nil {
			return
		}
		l := g.Login(ViaAdmin, "")
		if l.JWT("", corp.Sign(claims)) != nil {
			return
		}
		if lifetime, _ := l.Lifetime(); lifetime < 0 || l.Actor().User == "" {
			t.Errorf("logged in as %+v for %v", l.Actor(), lifetime)
		}
	})
}

func FuzzKeySet(f *testing.F) {
	f.Add(issuer.New(f).KeySet())
	f.Add([]byte(`{"keys":[{"kty":"RSA","n":"AQAB","e":"AQAB"},{"kty":"OKP","crv":"Ed25519","x":"AA"},{"kty":"oct","k":"AA"}]}`))
	f.Fuzz(func(t *testing.T, document []byte) {
		testenv.LimitCost(t, len(document))
		keys, err := ParseKeySet(document)
		if err != nil {
			return
		}
		// Every node must be able to read what meta stores.
		var stored KeySet
		encoded, err := json.Marshal(keys)
		if err := errors.Join(err, json.Unmarshal(encoded, &stored)); err != nil || !stored.Equal(keys) {
			t.Errorf("the keys do not survive being stored: %v", err)
		}
	})
}

func TestG07ForgedTokenMemory(t *testing.T) {
	corp := issuer.New(t)
	g := guardWith(t, Config{}, trusting(t, corp))
	const room = MaxJWTBytes*3/4 - 200 // before base64
	filled := func(item string) string { return "[" + strings.Repeat(item+",", room/(len(item)+1)) + item + "]" }
	iss := fmt.Sprintf(`{"iss":%q`, corp.URL)
	for name, token := range map[string]string{
		"numbers in the header":      forge(`{"alg":"ES256","x":`+filled("0")+"}", iss+"}"),
		"certificates in the header": forge(`{"alg":"ES256","x5c":`+filled(`""`)+"}", iss+"}"),
		"objects in the claims":      forge(`{"alg":"ES256"}`, iss+`,"x":`+filled(`{"":0}`)+"}"),
	} {
		testenv.LimitMemory(t, name, 4<<20, 256<<10, func() any {
			login, err := logInWithJWT(g, "", token)
			if err == nil {
				t.Errorf("%s: the token has logged in", name)
			}
			return login
		})
	}
}
