package node

import (
	"encoding/json"
	"fmt"
	"maps"
	"net/http"
	"net/http/httptest"
	"net/url"
	"regexp"
	"runtime"
	"slices"
	"strings"
	"testing"

	"github.com/posthouse/posthouse/test/harness/testenv"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// apiDocument is the part of the OpenAPI document that describes requests. The node generates it from its route table.
type apiDocument struct {
	Paths map[string]map[string]struct {
		Parameters  []struct{ Name, In string }
		RequestBody struct {
			Content map[string]struct{ Schema *apiSchema }
		}
	}
	Components struct{ Schemas map[string]*apiSchema }
}

type apiSchema struct {
	Ref        string `json:"$ref"`
	Type       any
	Items      *apiSchema
	Properties map[string]*apiSchema
}

// costlyValues returns JSON texts for a schema. Each fills one array, map or text with count small items.
func (d *apiDocument) costlyValues(s *apiSchema, count int) (values []string) {
	switch {
	case s == nil:
	case s.Ref != "":
		return d.costlyValues(d.Components.Schemas[strings.TrimPrefix(s.Ref, "#/components/schemas/")], count)
	case s.Items != nil:
		values = append(values, "["+strings.Repeat("0,", count)+"0]", "["+strings.Repeat("{},", count/2)+"{}]")
		for _, item := range d.costlyValues(s.Items, count) {
			values = append(values, "["+item+"]")
		}
	case s.Type == "object":
		var members []string
		for i := range count {
			members = append(members, fmt.Sprintf(`"%x":""`, i))
		}
		values = append(values, "{"+strings.Join(members, ",")+"}")
		for name, property := range s.Properties {
			for _, value := range d.costlyValues(property, count) {
				values = append(values, fmt.Sprintf("{%q:%s}", name, value))
			}
		}
	case s.Type == "string":
		values = append(values, `"`+strings.Repeat("a,", count)+`a"`) // a list of addresses
	}
	return values
}

// apiCaller sends requests straight to the handler of a node's admin listener.
type apiCaller struct {
	n     *certNode
	token string
}

func newAPICaller(n *certNode, role string) apiCaller {
	n.check(n.api.CreateUser(n.ctx, admin.CreateUserRequest{Name: "the-" + role, Roles: []string{role}}))
	token, err := n.api.CreateToken(n.ctx, admin.CreateTokenRequest{User: "the-" + role})
	n.check(nil, err)
	return apiCaller{n, token.Secret}
}

func (c apiCaller) send(method, target, body string) *httptest.ResponseRecorder {
	r := httptest.NewRequestWithContext(c.n.t.Context(), method, "http://localhost"+target, strings.NewReader(body))
	r.Header.Set("Authorization", "Bearer "+c.token)
	w := httptest.NewRecorder()
	c.n.adminServer.Handler.ServeHTTP(w, r)
	return w
}

// allocation returns the bytes that the process allocates during a request.
func (c apiCaller) allocation(method, target, body string) uint64 {
	var before, after runtime.MemStats
	runtime.ReadMemStats(&before)
	c.send(method, target, body)
	runtime.ReadMemStats(&after)
	return after.TotalAlloc - before.TotalAlloc
}

// An operator may call every route that any user below an administrator may call. The test fills each parameter and each field
// of each route in turn, and then measures the route's costliest request.
func TestG07AdminRequestMemory(t *testing.T) {
	testenv.Slow(t)
	n := startCertNode(t)
	operator := newAPICaller(n, "operator")
	var document apiDocument
	n.check(nil, json.Unmarshal(operator.send(http.MethodGet, admin.PathOpenAPI, "").Body.Bytes(), &document))
	if len(document.Paths) == 0 {
		t.Fatal("the OpenAPI document has no routes")
	}
	selector := url.QueryEscape(strings.Repeat("1*", 5500) + "1>a") // it fills the header
	type request struct{ target, body string }
	for _, pattern := range slices.Sorted(maps.Keys(document.Paths)) {
		for method, route := range document.Paths[pattern] {
			method = strings.ToUpper(method)
			path := regexp.MustCompile(`{\w+}`).ReplaceAllString(pattern, "1")
			if operator.send(method, path, "").Code == http.StatusForbidden && !strings.Contains(pattern, admin.PathManifest) {
				continue
			}
			requests := []request{{target: path + "?" + strings.Repeat("a&", 9999)}}
			for _, parameter := range route.Parameters {
				if parameter.In == "query" {
					requests = append(requests, request{target: path + "?" + parameter.Name + "=" + selector})
				}
			}
			for _, count := range []int{4990, 32_000} { // the limits on items and on bytes
				for _, body := range document.costlyValues(route.RequestBody.Content["application/json"].Schema, count) {
					requests = append(requests, request{path, body})
				}
			}
			var worst request
			var largest uint64
			for _, r := range requests {
				if allocated := operator.allocation(method, r.target, r.body); allocated > largest {
					worst, largest = r, allocated
				}
			}
			if largest < 2<<20 {
				continue // it cannot have retained more either, and measuring that is slow
			}
			what := fmt.Sprintf("%s %.60s %.60s", method, worst.target, worst.body)
			testenv.LimitMemory(t, what, 16<<20, 2<<20, func() any { return operator.send(method, worst.target, worst.body) })
		}
	}
}

func TestOnlyAnAdministratorMaySendAHugeManifest(t *testing.T) {
	testenv.Slow(t)
	n := startCertNode(t)
	administrator, monitor := newAPICaller(n, "administrator"), newAPICaller(n, "monitor")
	policy := func(rules int) string {
		var list []string
		for i := range rules {
			list = append(list, fmt.Sprintf(`{"pattern": "team-%d.#", "max-messages": 1000, "max-age": "1h"}`, i))
		}
		return `{"manifest": {"sections": ["policies"], "policy": {"policies": [` + strings.Join(list, ",") + `]}}}`
	}
	preview := func(c apiCaller, body, want string) {
		t.Helper()
		if got := c.send(http.MethodPost, admin.PathManifest+"?dry-run=true", body).Body.String(); !strings.Contains(got, want) {
			t.Errorf("a body of %d bytes: got %.200s, want %q", len(body), got, want)
		}
	}
	preview(administrator, policy(3000), `"plan":`)
	preview(monitor, policy(1000), `"plan":`)
	preview(monitor, policy(2000), "require the role administrator")
	emptyRules := `{"manifest": {"policy": {"policies": [` + strings.Repeat("{},", 2<<20) + `{}]}}}`
	testenv.LimitMemory(t, "two million empty rules", 4<<20, 2<<20, func() any {
		preview(monitor, emptyRules, "larger than 256KiB")
		return nil
	})
}

func TestG07ConsoleFormMemory(t *testing.T) {
	testenv.Slow(t)
	n := startCertNode(t)
	var cookies []*http.Cookie
	browse := func(method, page, form string) string {
		r := httptest.NewRequestWithContext(t.Context(), method, "http://localhost"+admin.PathConsole+page, strings.NewReader(form))
		r.Header.Set("Content-Type", "application/x-www-form-urlencoded")
		for _, cookie := range cookies {
			r.AddCookie(cookie)
		}
		w := httptest.NewRecorder()
		n.adminServer.Handler.ServeHTTP(w, r)
		cookies = append(cookies, w.Result().Cookies()...)
		return w.Body.String()
	}
	token := regexp.MustCompile(`name="csrf" value="([^"]*)"`).FindStringSubmatch(browse(http.MethodGet, "login", ""))
	credentials := url.Values{"user": {"alice"}, "password": {certNodePassword}}
	if token != nil {
		credentials.Set("csrf", token[1])
	}
	browse(http.MethodPost, "login", credentials.Encode())

	var form strings.Builder
	for i := range 9999 { // package url refuses more fields
		fmt.Fprintf(&form, "%x=+++++++++++++++++++&", i)
	}
	testenv.LimitMemory(t, "a form", 8<<20, 2<<20, func() any {
		page := browse(http.MethodPost, "logout", form.String())
		if !strings.Contains(page, "is from an earlier session") {
			t.Errorf("the form was not decoded: %.2000s", page)
		}
		return page
	})
}
