package console

// People sign in through an issuer with the authorization code flow of OpenID Connect:
//
//  1. The login page links to signOnPath. It cannot be a form, whose redirect the content security policy would block.
//  2. beginSignOn puts an attempt into a cookie, and sends the browser to the issuer.
//  3. The issuer sends it back with a code. finishSignOn exchanges that for an ID token, and starts a session.
//
// The node stores nothing until the last step, so visitors cannot fill its memory. For the same reason, a person who matches
// several users chooses one by starting again with its name. The issuer remembers the person, and asks for no password.
//
// The browser comes back from another site. It sends the cookies only because they are SameSite=Lax, not Strict.

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"net"
	"net/http"
	"net/url"
	"strings"
	"time"

	"golang.org/x/oauth2"

	"github.com/posthouse/posthouse/router/auth"
	"github.com/posthouse/posthouse/waypoint/admin"
)

const (
	signOnPath = "sign-in" // below admin.PathConsole

	attemptCookie   = "posthouse-sign-in"
	attemptLifetime = 10 * time.Minute
	maxNextBytes    = 1 << 10 // browsers drop a cookie above 4 KiB, and escaping can triple a URL

	// Anyone can make the node call an issuer, so those calls are bounded.
	maxExchanges        = 8
	maxWaitingExchanges = 64
	exchangeTimeout     = 10 * time.Second
)

// attempt is a sign-on in progress. Its cookie needs no signature: without the verifier, nobody can finish another's attempt.
type attempt struct {
	issuer   string
	user     string // empty unless the person has chosen one
	next     string // the page to show afterwards
	verifier string // the secret of PKCE (RFC 7636)
}

// The state and the nonce appear in URLs. As hashes of the verifier, they tie the code and the token to the browser that has it.
func (a attempt) state() string { return oauth2.S256ChallengeFromVerifier("state " + a.verifier) }
func (a attempt) nonce() string { return oauth2.S256ChallengeFromVerifier("nonce " + a.verifier) }

func (a attempt) save(w http.ResponseWriter, r *http.Request) {
	values := url.Values{"issuer": {a.issuer}, "user": {a.user}, "verifier": {a.verifier}}
	if len(a.next) <= maxNextBytes {
		values.Set("next", a.next)
	}
	setCookie(w, r, hostCookie(r, attemptCookie), values.Encode(), attemptLifetime)
}

// takeAttempt returns the attempt that a callback answers, and deletes its cookie. It returns false if the browser has none such.
func takeAttempt(w http.ResponseWriter, r *http.Request) (attempt, bool) {
	cookie, err := r.Cookie(hostCookie(r, attemptCookie))
	if err != nil {
		return attempt{}, false
	}
	values, err := url.ParseQuery(cookie.Value)
	a := attempt{issuer: values.Get("issuer"), user: values.Get("user"), next: values.Get("next"), verifier: values.Get("verifier")}
	if err != nil || r.URL.Query().Get("state") != a.state() {
		return attempt{}, false
	}
	setCookie(w, r, cookie.Name, "", 0)
	return a, true
}

// consoleIssuers returns the issuers that have a console client, by name.
func (c *console) consoleIssuers() map[string]*auth.Issuer {
	issuers := map[string]*auth.Issuer{}
	if state := c.Guard.State(); state != nil {
		for name, issuer := range state.Issuers {
			if issuer.Console != nil {
				issuers[name] = issuer
			}
		}
	}
	return issuers
}

// signOnLinks returns the URL that begins a sign-on, for each issuer. It is at the callback's host, which must get the cookie.
func (c *console) signOnLinks(next string) map[string]string {
	links := map[string]string{}
	for name, issuer := range c.consoleIssuers() {
		origin := strings.TrimSuffix(issuer.Console.CallbackURL, auth.ConsoleCallbackPath)
		links[name] = origin + pageURL(signOnPath, "issuer", name, "next", next)
	}
	return links
}

// findIssuer returns an issuer that is ready for a sign-on.
func (c *console) findIssuer(name string) (*auth.Issuer, error) {
	issuer := c.consoleIssuers()[name]
	if issuer == nil {
		return nil, admin.Errorf(admin.ErrNotFound, "no issuer %.64q has a console client; see `posthouse issuer ls`", name)
	}
	if issuer.AuthorizationEndpoint == "" || issuer.TokenEndpoint == "" {
		return nil, admin.Errorf(admin.ErrUnavailable, "the cluster has not discovered the endpoints of issuer %s; see `posthouse issuer ls`", name)
	}
	return issuer, nil
}

func oauthConfig(issuer *auth.Issuer) *oauth2.Config {
	config := &oauth2.Config{
		ClientID:     issuer.Console.ID,
		ClientSecret: issuer.Console.Secret,
		RedirectURL:  issuer.Console.CallbackURL,
		Scopes:       append([]string{"openid"}, issuer.Console.Scopes...),
		Endpoint:     oauth2.Endpoint{AuthURL: issuer.AuthorizationEndpoint, TokenURL: issuer.TokenEndpoint},
	}
	if config.ClientSecret == "" {
		// The library would first try an empty password, for which an issuer may void the code.
		config.Endpoint.AuthStyle = oauth2.AuthStyleInParams
	}
	return config
}

func (c *console) beginSignOn(w http.ResponseWriter, hr *http.Request) {
	r := c.newRequest(w, hr, loginPage)
	a := attempt{issuer: r.Query("issuer"), user: r.Query("user"), next: r.Query("next"), verifier: oauth2.GenerateVerifier()}
	issuer, err := c.findIssuer(a.issuer)
	if err != nil {
		c.renderLogin(r, a.next, err)
		return
	}
	a.save(w, hr)
	target := oauthConfig(issuer).AuthCodeURL(a.state(), oauth2.S256ChallengeOption(a.verifier), oauth2.SetAuthURLParam("nonce", a.nonce()))
	http.Redirect(w, hr, target, http.StatusSeeOther)
}

func (c *console) finishSignOn(w http.ResponseWriter, hr *http.Request) {
	r := c.newRequest(w, hr, loginPage)
	a, ok := takeAttempt(w, hr)
	if !ok {
		c.renderLogin(r, "", admin.Errorf(admin.ErrForbidden, "this sign-in has expired, or began in another browser or tab; start again"))
		return
	}
	login := c.Guard.LoginContext(hr.Context(), auth.ViaAdmin, hr.RemoteAddr)
	token, err := c.redeemCode(r, a)
	if err != nil {
		c.Guard.LoginFailed(login.Actor(), err)
		c.renderLogin(r, a.next, err)
		return
	}
	err = login.IDToken(a.user, token, a.issuer, a.nonce())
	if ambiguous, ok := errors.AsType[*auth.AmbiguousUserError](err); ok {
		offerUsers(r, a, ambiguous.Users)
		return
	}
	if err := login.Finish(err); err != nil {
		c.renderLogin(r, a.next, loginError(err))
		return
	}
	c.startSession(r, login, a.next)
}

// offerUsers lets a person choose among the users that the token matches.
func offerUsers(r *request, a attempt, users []string) {
	links := map[string]string{}
	for _, user := range users {
		links[user] = pageURL(signOnPath, "issuer", a.issuer, "user", user, "next", a.next)
	}
	r.Title = "Choose a user"
	r.Data = links
	r.render(http.StatusOK, "choose-user.html")
}

// redeemCode returns the unverified ID token for the code in a callback.
func (c *console) redeemCode(r *request, a attempt) (string, error) {
	issuer, err := c.findIssuer(a.issuer)
	if err != nil {
		return "", err
	}
	if refusal := r.Query("error"); refusal != "" {
		return "", admin.Errorf(admin.ErrForbidden, "issuer %s refused the sign-in: %.64s %.300s", a.issuer, refusal, r.Query("error_description"))
	}
	if sender := r.Query("iss"); sender != "" && sender != issuer.URL {
		// One issuer must not be given another's code (RFC 9207).
		return "", admin.Errorf(admin.ErrForbidden, "the answer comes from %.200q, not from issuer %s; start again", sender, a.issuer)
	}

	ctx, cancel := context.WithTimeout(r.ctx, exchangeTimeout)
	defer cancel()
	source, _, _ := net.SplitHostPort(r.http.RemoteAddr)
	release, err := c.exchanges.Acquire(ctx, source)
	if err != nil {
		return "", loginError(auth.ErrBusy)
	}
	defer release()
	ctx = context.WithValue(ctx, oauth2.HTTPClient, issuerClient(issuer))
	tokens, err := oauthConfig(issuer).Exchange(ctx, r.Query("code"), oauth2.VerifierOption(a.verifier))
	if refusal, ok := errors.AsType[*oauth2.RetrieveError](err); ok {
		// The visitor is anonymous, and the rest of the response could repeat the client's secret.
		return "", admin.Errorf(admin.ErrForbidden, "issuer %s refused the code (status %d, %.64q); start again, or check the console's client secret",
			a.issuer, refusal.Response.StatusCode, refusal.ErrorCode)
	}
	if err != nil {
		return "", fmt.Errorf("get a token from issuer %s: %w", a.issuer, err)
	}
	token, _ := tokens.Extra("id_token").(string)
	if token == "" {
		return "", fmt.Errorf("issuer %s sent no ID token; allow the scope openid for the console's client", a.issuer)
	}
	return token, nil
}

// issuerClient returns a client that trusts the issuer's CA. It follows no redirect, which could carry the secret elsewhere.
func issuerClient(issuer *auth.Issuer) *http.Client {
	config := &tls.Config{MinVersion: tls.VersionTLS12}
	if issuer.CA != "" {
		config.RootCAs = x509.NewCertPool()
		config.RootCAs.AppendCertsFromPEM([]byte(issuer.CA))
	}
	return &http.Client{
		Transport:     &http.Transport{Proxy: http.ProxyFromEnvironment, TLSClientConfig: config, DisableKeepAlives: true},
		CheckRedirect: func(*http.Request, []*http.Request) error { return http.ErrUseLastResponse },
	}
}
