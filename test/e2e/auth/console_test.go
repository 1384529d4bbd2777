//go:build e2e

package auth

import (
	"errors"
	"io"
	"net/http"
	"net/http/cookiejar"
	"net/url"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/posthouse/posthouse/test/harness/cluster"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// visitor uses the web console as a browser without JavaScript does. Package test/e2e/console uses a real one.
type visitor struct {
	t      *testing.T
	client *http.Client
	base   string
	header http.Header // added to each request

	// The last page, after redirects.
	response *http.Response
	body     string
	csrf     string // the last token that a page has had
}

func visit(t *testing.T, n *cluster.Node) *visitor {
	client := &http.Client{Transport: n.API().HTTPClient.Transport, Jar: must(cookiejar.New(nil))(t)}
	return (&visitor{t: t, client: client, base: "https://" + n.Admin + admin.PathConsole, header: http.Header{}}).get("")
}

var csrfField = regexp.MustCompile(`name="csrf" value="(\w+)"`)

func (v *visitor) do(method, path, form string) *visitor {
	v.t.Helper()
	r := must(http.NewRequestWithContext(deadline(v.t), method, v.base+path, strings.NewReader(form)))(v.t)
	r.Header = v.header.Clone()
	r.Header.Set("Content-Type", "application/x-www-form-urlencoded")
	v.response = must(v.client.Do(r))(v.t)
	defer v.response.Body.Close()
	v.body = string(must(io.ReadAll(v.response.Body))(v.t))
	if m := csrfField.FindStringSubmatch(v.body); m != nil {
		v.csrf = m[1]
	}
	return v
}

func (v *visitor) get(path string) *visitor { return v.do(http.MethodGet, path, "") }

// post submits a form. fields alternates names and values.
func (v *visitor) post(path string, fields ...string) *visitor {
	form := url.Values{"csrf": {v.csrf}}
	for i := 0; i < len(fields); i += 2 {
		form.Set(fields[i], fields[i+1])
	}
	return v.do(http.MethodPost, path, form.Encode())
}

func (v *visitor) logIn(user string) *visitor {
	v.t.Helper()
	return v.post("login", "user", user, "password", password).want(http.StatusOK, "Failures tolerated")
}

func (v *visitor) want(status int, text string) *visitor {
	v.t.Helper()
	if v.response.StatusCode != status || !strings.Contains(v.body, text) {
		v.t.Fatalf("%s: got status %d, want %d and %q:\n%s", v.response.Request.URL, v.response.StatusCode, status, text, v.body)
	}
	return v
}

const loginForm = "Use an API token"

func TestG13ConsoleNeedsAValidSession(t *testing.T) {
	t.Parallel()
	c := sharedCluster.For(t)
	n, api := c.Nodes[2], c.Nodes[2].API()
	user := addUser(t, c, "site-monitor", admin.CreateRoleRequest{}, "monitor")

	v := visit(t, n)
	v.get("download").want(http.StatusOK, loginForm)
	for path := range strings.FieldsSeq("subscriptions subscription queues new-queue messages dead-letters connections links network " +
		"policy users publish") {
		v.get(path).want(http.StatusOK, loginForm).post(path).want(http.StatusOK, loginForm)
	}
	v.post("login", "user", user, "password", "wrong").want(http.StatusForbidden, "wrong password")
	v.logIn(user)
	if policy := v.response.Header.Get("Content-Security-Policy"); !strings.HasPrefix(policy, "default-src 'none'; script-src 'self';") {
		t.Errorf("the content security policy is %q", policy)
	}
	cookie := v.response.Request.Response.Cookies()[0]
	if !cookie.Secure || !cookie.HttpOnly || cookie.SameSite != http.SameSiteLaxMode {
		t.Errorf("the session cookie is %v", cookie)
	}
	if status, _ := request(t, v.client, "https://"+n.Admin, "GET /v1/node", ""); status != http.StatusUnauthorized {
		t.Errorf("the API responds to the session cookie with status %d", status)
	}

	// A session ends when its user logs out, even if the cookie was copied, and when its credentials are revoked.
	v.post("logout").want(http.StatusOK, loginForm)
	v.client.Jar.SetCookies(v.response.Request.URL, []*http.Cookie{cookie})
	v.get("").want(http.StatusOK, loginForm).logIn(user)
	must(api.UpdateUser(deadline(t), admin.UpdateUserRequest{Name: user, Password: new("another one")}))(t)
	v.get("").want(http.StatusOK, loginForm)
	token := must(api.CreateToken(deadline(t), admin.CreateTokenRequest{User: user}))(t)
	v.post("login", "token", token.Secret).want(http.StatusOK, "Failures tolerated")
	must(api.DeleteToken(deadline(t), admin.DeleteTokenRequest{ID: token.ID}))(t)
	v.get("").want(http.StatusOK, loginForm)
}

// The console permits what the API permits, and only to forms from its own pages.
func TestG13ConsolePermitsOnlyWhatTheAPIPermits(t *testing.T) {
	t.Parallel()
	c := sharedCluster.For(t)
	n, api, address := c.Nodes[2], c.Nodes[2].API(), unique("console")
	const hostile = `"><script>alert(1)</script>`
	ref := admin.SubscriptionRef{Name: address + hostile}
	must(api.CreateSubscription(deadline(t), admin.CreateSubscriptionRequest{Name: ref.Name, Address: address, Owner: "alice"}))(t)
	query := "?name=" + url.QueryEscape(ref.Name)
	backlog := func(want uint64) {
		t.Helper()
		if got := must(api.Subscription(deadline(t), ref))(t).Messages; got != want {
			t.Fatalf("the backlog has %d messages, want %d", got, want)
		}
	}
	publish := []string{"action", "publish", "address", address, "body", hostile, "properties", hostile + "=" + hostile}
	purge := []string{"action", "purge", "through", "1000000", "confirm", "yes"}

	user := addUser(t, c, "site-operator", everything(address), "operator")
	operator := visit(t, n).logIn(user)
	operator.post("publish", publish...).want(http.StatusOK, "was accepted")
	for _, path := range []string{"subscriptions?q=" + address, "subscription" + query, "messages" + query} {
		if operator.get(path).want(http.StatusOK, "&lt;script&gt;alert(1)"); strings.Contains(operator.body, "<script>alert") {
			t.Errorf("%s does not escape the text of a client:\n%s", path, operator.body)
		}
	}

	monitor := visit(t, n).logIn(addUser(t, c, "site-monitor", everything(address), "monitor"))
	monitor.get("subscription"+query).want(http.StatusOK, "No consumer is attached")
	monitor.get("messages"+query).want(http.StatusForbidden, "requires the role operator")
	monitor.post("subscription"+query, purge...).want(http.StatusForbidden, "requires the role operator")
	// The role is checked before the form is read, and so before its token and its YAML.
	for _, v := range []*visitor{monitor, operator} {
		v.post("policy", "action", "apply", "policy", "[", "csrf", "wrong").want(http.StatusForbidden, "requires the role administrator")
	}
	monitor.post("publish", publish...).want(http.StatusForbidden, "requires the role operator")

	stranger := addUser(t, c, "site-operator", everything("elsewhere"), "operator")
	v := visit(t, n).logIn(stranger)
	v.get("messages"+query).want(http.StatusForbidden, "may not receive from")
	for visitor, mayPeek := range map[*visitor]bool{operator: true, monitor: false, v: false} {
		page := visitor.get("subscription"+query).want(http.StatusOK, address).body
		if strings.Contains(page, ">Peek</a>") != mayPeek {
			t.Errorf("want the link to the messages only if the user may read them (%t):\n%s", mayPeek, page)
		}
	}
	v.post("publish", publish...).want(http.StatusForbidden, "may not send to")
	v.post("users", "action", "add-user", "name", "mallory").want(http.StatusForbidden, "requires the role administrator")
	if _, err := apiAs(n, stranger).Publish(deadline(t), admin.PublishRequest{Address: address}); !errors.Is(err, admin.ErrForbidden) {
		t.Errorf("publish through the API: got %v, want a denial", err)
	}

	for _, token := range []string{"", monitor.csrf, visit(t, n).csrf} {
		operator.post("subscription"+query, append(purge, "csrf", token)...).want(http.StatusForbidden, "nothing was changed")
	}
	queue := admin.SubscriptionRef{Name: unique("console-queue")}
	createQueue := []string{"action", "create", "address", queue.Name}
	monitor.post("new-queue", createQueue...).want(http.StatusForbidden, "requires the role operator")
	operator.post("new-queue", append(createQueue, "csrf", monitor.csrf)...).want(http.StatusForbidden, "nothing was changed")
	if _, err := api.Subscription(deadline(t), queue); !errors.Is(err, admin.ErrNotFound) {
		t.Errorf("after the refused forms, looking up the queue returns %v", err)
	}
	operator.post("new-queue", createQueue...).want(http.StatusOK, "The queue "+queue.Name+" exists")

	operator.header = http.Header{"Sec-Fetch-Site": {"cross-site"}, "Sec-Fetch-Dest": {"document"}}
	operator.get("subscription"+query+"&action=purge&confirm=yes&through=9").want(http.StatusOK, "Purge") // a link from an alert
	operator.post("subscription"+query, purge...).want(http.StatusForbidden, "cross-site request refused")
	operator.header = http.Header{"Origin": {"https://example.com"}}
	operator.post("subscription"+query, purge...).want(http.StatusForbidden, "cross-origin request")
	operator.header = http.Header{}
	operator.post("subscription"+query, "action", "purge").want(http.StatusOK, "Drops 1 message")
	backlog(1)

	operator.post("subscription"+query, purge...).want(http.StatusOK, "Dropped 1 message.")
	backlog(0)
	audited := regexp.MustCompile(`admin action.* user=` + user + ` remote=127\.0\.0\.1:.*DELETE /v1/subscriptions/`)
	cluster.Eventually(t, time.Minute, func() bool { return audited.MatchString(n.Log()) }, func() string { return "the purge is not audited" })
}
