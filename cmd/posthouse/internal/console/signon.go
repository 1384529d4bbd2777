package console

// People sign in through an issuer with the authorization code flow of OpenID Connect:
//
//  1. The login page links to signOnPath. A form would not work, because the content security policy blocks a form's redirect to
//     another site.
//  2. beginSignOn stores the state of the sign-on (an attempt) in a cookie, and redirects the browser to the issuer.
//  3. The issuer redirects the browser back with a code. finishSignOn exchanges the code for an ID token, and starts a session.
//
// The node stores nothing until the last step, so that anonymous visitors cannot fill the node's memory. If the ID token matches
// several Posthouse users, the node does not keep the token either. The person chooses a user, and the sign-on starts again with
// that user's name. The issuer remembers the person, and does not ask for the password again.
//
// In step 3 the browser arrives from another site, so the cookies must be SameSite=Lax. The browser would not send Strict
// cookies.

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/http"
	"net/url"
	"time"

	"golang.org/x/oauth2"

	"github.com/posthouse/posthouse/router/common/auth"
	"github.com/posthouse/posthouse/storage/tick"
	"github.com/posthouse/posthouse/waypoint/admin"
)

const (
	signOnPath = "sign-in" // below admin.PathConsole

	attemptCookie   = "posthouse-sign-in"
	attemptLifetime = 10 * time.Minute
	// maxNextBytes bounds attempt.next in the cookie. Browsers drop a cookie above 4 KiB, and escaping can triple a URL's length.
	maxNextBytes = 1 << 10

	// Anyone can make the node call an issuer to exchange a code, so the number and duration of the calls are bounded.
	maxExchanges        = 8
	maxWaitingExchanges = 64
	exchangeTimeout     = 10 * time.Second
)

// attempt is a sign-on in progress, which the browser keeps in a cookie. The cookie is not signed: to finish someone else's
// sign-on, a forger would have to guess the random attempt.verifier.
type attempt struct {
	user     string // empty unless the person has chosen a user
	next     string // the page to show afterwards
	verifier string // the secret of PKCE (RFC 7636)
}

// The OpenID Connect parameters state and nonce are derived from the verifier, which ties the code and the ID token to the
// browser that has the verifier. Both are hashes, because they appear in URLs and must not reveal the verifier.
func (a attempt) state() string { return oauth2.S256ChallengeFromVerifier("state " + a.verifier) }
func (a attempt) nonce() string { return oauth2.S256ChallengeFromVerifier("nonce " + a.verifier) }

func (a attempt) save(w http.ResponseWriter, r *http.Request) {
	values := url.Values{"user": {a.user}, "verifier": {a.verifier}}
	if len(a.next) <= maxNextBytes {
		values.Set("next", a.next)
	}
	setCookie(w, r, hostCookie(r, attemptCookie), values.Encode(), attemptLifetime)
}

// takeAttempt returns the attempt that a callback belongs to, and deletes the attempt's cookie. The result is false if the
// browser has no attempt that matches the callback's state.
func takeAttempt(w http.ResponseWriter, r *http.Request) (attempt, bool) {
	cookie, err := r.Cookie(hostCookie(r, attemptCookie))
	if err != nil {
		return attempt{}, false
	}
	values, err := url.ParseQuery(cookie.Value)
	a := attempt{user: values.Get("user"), next: values.Get("next"), verifier: values.Get("verifier")}
	if err != nil || r.URL.Query().Get("state") != a.state() {
		return attempt{}, false
	}
	setCookie(w, r, cookie.Name, "", 0)
	return a, true
}

// findIssuer returns the console's issuer, or an error if there is no issuer or the issuer's endpoints are not yet known.
func (c *console) findIssuer() (*auth.Issuer, error) {
	name, issuer := c.Guard.State().ConsoleIssuer()
	if issuer == nil {
		return nil, admin.Errorf(admin.ErrNotFound, "no issuer has a console client; see `posthouse issuer ls`")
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
		// Send the client ID as a parameter. By default, the oauth2 library would first try HTTP basic authentication with an
		// empty password, and an issuer may invalidate the code when that fails.
		config.Endpoint.AuthStyle = oauth2.AuthStyleInParams
	}
	return config
}

func (c *console) beginSignOn(w http.ResponseWriter, hr *http.Request) {
	r := c.newRequest(w, hr, loginPage)
	a := attempt{user: r.Query("user"), next: r.Query("next"), verifier: oauth2.GenerateVerifier()}
	issuer, err := c.findIssuer()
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
	token, userInfo, err := c.redeemCode(r, a)
	if err != nil {
		c.Guard.LoginFailed(login.Actor(), err)
		c.renderLogin(r, a.next, err)
		return
	}
	err = a.checkToken(r.ctx, login, token, userInfo)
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

// checkToken verifies an ID token. If the signing key is unknown, checkToken retries until the cluster has fetched the key, for
// up to exchangeTimeout. The retry has to happen here: a reload in the browser would redeem the code again, and a code works only
// once.
func (a attempt) checkToken(ctx context.Context, login *auth.Login, token string, userInfo auth.UserInfoFunc) error {
	ctx, cancel := context.WithTimeout(ctx, exchangeTimeout)
	defer cancel()
	for {
		err := login.IDToken(a.user, token, a.nonce(), userInfo)
		if !errors.Is(err, auth.ErrUnknownKey) || !tick.Sleep(ctx, 250*time.Millisecond) {
			return err
		}
	}
}

// offerUsers lets a person choose among the users that the token matches.
func offerUsers(r *request, a attempt, users []string) {
	links := map[string]string{}
	for _, user := range users {
		links[user] = pageURL(signOnPath, "user", user, "next", a.next)
	}
	r.Title = "Choose a user"
	r.Data = links
	r.render(http.StatusOK, "choose-user.html")
}

// redeemCode exchanges the code in a callback for an ID token, and for access to the person's other claims. The caller must
// verify the token.
func (c *console) redeemCode(r *request, a attempt) (string, auth.UserInfoFunc, error) {
	issuer, err := c.findIssuer()
	if err != nil {
		return "", nil, err
	}
	if refusal := r.Query("error"); refusal != "" {
		return "", nil, admin.Errorf(admin.ErrForbidden, "issuer %s refused the sign-in: %.64s %.300s",
			issuer.URL, refusal, r.Query("error_description"))
	}

	ctx, cancel := context.WithTimeout(r.ctx, exchangeTimeout)
	defer cancel()
	source, _, _ := net.SplitHostPort(r.http.RemoteAddr)
	release, err := c.exchanges.Acquire(ctx, source)
	if err != nil {
		return "", nil, loginError(auth.ErrBusy)
	}
	defer release()
	client := &http.Client{
		Transport: auth.IssuerTransport(issuer.CA),
		// Follow no redirects, which could send the client secret to another host.
		CheckRedirect: func(*http.Request, []*http.Request) error { return http.ErrUseLastResponse },
	}
	defer client.CloseIdleConnections()
	ctx = context.WithValue(ctx, oauth2.HTTPClient, client)
	tokens, err := oauthConfig(issuer).Exchange(ctx, r.Query("code"), oauth2.VerifierOption(a.verifier))
	if refusal, ok := errors.AsType[*oauth2.RetrieveError](err); ok {
		// Show only the status and the error code. The visitor is anonymous, and the rest of the response could contain the
		// client secret.
		return "", nil, admin.Errorf(admin.ErrForbidden,
			"issuer %s refused the code (status %d, %.64q); start again, or check the console's client secret",
			issuer.URL, refusal.Response.StatusCode, refusal.ErrorCode)
	}
	if err != nil {
		return "", nil, fmt.Errorf("get a token from issuer %s: %w", issuer.URL, err)
	}
	token, _ := tokens.Extra("id_token").(string)
	if token == "" {
		return "", nil, fmt.Errorf("issuer %s sent no ID token; allow the scope openid for the console's client", issuer.URL)
	}
	return token, func() (map[string]any, error) { return fetchUserInfo(r.ctx, issuer, tokens.AccessToken) }, nil
}
