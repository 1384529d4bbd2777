//go:build e2e

package auth

import (
	"crypto/tls"
	"encoding/json"
	"errors"
	"io"
	"maps"
	"net/http"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/test/harness/cluster"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// The principals of the matrix, in ascending order of access to the admin API.
const (
	nobody = iota
	edgeCertificate
	wrongUser // exists, and may use addresses other than those in the test
	monitor
	operator
	administrator
)

var principalNames = [...]string{"nobody", "an edge", "the wrong user", "a monitor", "an operator", "an administrator"}

// apiOperations lists every route of the admin listener, with the least principal that may use it. It is written by hand,
// and must match the OpenAPI document, so that a new route fails the test until someone has decided who may call it.
var apiOperations = map[string]int{
	"GET /v1/whoami": wrongUser,

	// Any user may list and read its own subscriptions; see TestG13ApplicationSeesOnlyItsOwnSubscriptions.
	"GET /v1/subscriptions":        wrongUser,
	"GET /v1/search/subscriptions": wrongUser,
	"GET /v1/dead-letters":         wrongUser,
	"GET /v1/drops":                wrongUser,

	"GET /healthz":                         monitor,
	"GET /readyz":                          monitor,
	"GET /v1/node":                         monitor,
	"GET /v1/cluster":                      monitor,
	"GET /v1/subscriptions/{name}":         monitor,
	"GET /v1/subscriptions/{name}/why":     monitor,
	"GET /v1/subscriptions/{name}/history": monitor,
	"GET /v1/subscriptions/{name}/drops":   monitor,
	"GET /v1/network/rates":                monitor,
	"GET /v1/policy":                       monitor,
	"GET /v1/policy/explain":               monitor,
	"GET /v1/users/{name}":                 monitor, // or the user itself
	"GET /v1/policy/users":                 monitor,
	"GET /v1/connections":                  monitor,
	"GET /v1/connections/{node}/{number}":  monitor,
	"GET /v1/links":                        monitor,
	"GET /v1/addresses":                    monitor,
	"GET /v1/address":                      monitor,
	"GET /v1/accounts":                     monitor,
	"GET /v1/disk":                         monitor,
	"GET /v1/network":                      monitor,
	"GET /v1/network/paths":                monitor,
	"GET /v1/network/trace":                monitor,
	"GET /v1/network/traffic":              monitor,
	"GET /v1/brokers":                      monitor,

	"GET /v1/search/messages":                        operator,
	"POST /v1/messages":                              operator,
	"POST /v1/queues":                                operator,
	"POST /v1/subscriptions":                         operator,
	"PATCH /v1/subscriptions/{name}":                 operator,
	"DELETE /v1/subscriptions/{name}":                operator,
	"POST /v1/subscriptions/{name}/edit":             operator,
	"POST /v1/subscriptions/{name}/undelete":         operator,
	"POST /v1/subscriptions/{name}/pause":            operator,
	"POST /v1/subscriptions/{name}/seek":             operator,
	"GET /v1/policy/retention":                       monitor,
	"POST /v1/subscriptions/{name}/resume":           operator,
	"POST /v1/subscriptions/{name}/requeue":          operator,
	"POST /v1/subscriptions/{name}/redeliver":        operator,
	"GET /v1/subscriptions/{name}/export":            operator,
	"GET /v1/subscriptions/{name}/messages":          operator,
	"DELETE /v1/subscriptions/{name}/messages":       operator,
	"DELETE /v1/subscriptions/{name}/messages/{seq}": operator,
	"DELETE /v1/connections/{node}/{number}":         operator,

	"GET /v1/manifest":                          administrator,
	"POST /v1/manifest":                         administrator,
	"POST /v1/cluster/members":                  administrator,
	"GET /v1/connections/{node}/{number}/trace": administrator,
	"POST /v1/backup":                           administrator,
	"GET /v1/users":                             administrator,
	"POST /v1/users":                            administrator,
	"PATCH /v1/users/{name}":                    administrator,
	"DELETE /v1/users/{name}":                   administrator,
	"GET /v1/roles":                             administrator,
	"POST /v1/roles":                            administrator,
	"PATCH /v1/roles/{name}":                    administrator,
	"DELETE /v1/roles/{name}":                   administrator,
	"GET /v1/tokens":                            administrator,
	"POST /v1/tokens":                           administrator,
	"DELETE /v1/tokens/{id}":                    administrator,
	"GET /v1/revoked-certificates":              administrator,
	"POST /v1/revoked-certificates":             administrator,
	"DELETE /v1/revoked-certificates/{serial}":  administrator,
	"GET /v1/issuers":                           administrator,
	"GET /v1/routers":                           administrator,
	"PATCH /v1/broker-rules/{name}":             administrator,
}

// otherRoutes are not in the OpenAPI document.
var otherRoutes = map[string]int{
	"GET /v1/openapi.json":                 wrongUser,
	"GET /v1/no-such-route":                wrongUser,
	"GET /metrics":                         monitor,
	"GET /debug/settings":                  administrator,
	"GET /debug/log":                       administrator,
	"GET /debug/pprof/":                    administrator,
	"GET /debug/pprof/heap":                administrator,
	"GET /debug/pprof/profile?seconds=1":   administrator,
	"GET /debug/pprof/trace?seconds=0.001": administrator,
}

// principals returns the user name of each principal. The first two have none.
func principals(t *testing.T, c *cluster.Cluster) [len(principalNames)]string {
	return [...]string{
		wrongUser:     addUser(t, c, "site-stranger", everything("elsewhere/#")),
		monitor:       addUser(t, c, "site-monitor", admin.CreateRoleRequest{}, "monitor"),
		operator:      addUser(t, c, "site-operator", admin.CreateRoleRequest{}, "operator"),
		administrator: addUser(t, c, "site-administrator", admin.CreateRoleRequest{}, "administrator"),
	}
}

// edgeTLS returns a client configuration that presents the edge's certificate, whether or not the server asks for its CA.
func edgeTLS(t *testing.T) *tls.Config {
	pair := must(tls.LoadX509KeyPair(filepath.Join(dir, "edge.crt"), filepath.Join(dir, "edge.key")))(t)
	cfg := roots(t)
	cfg.GetClientCertificate = func(*tls.CertificateRequestInfo) (*tls.Certificate, error) { return &pair, nil }
	return cfg
}

// request calls a route with placeholders that name nothing, so that a permitted request changes nothing either.
func request(t *testing.T, c *http.Client, base, route, user string) (status int, body string) {
	t.Helper()
	method, path, _ := strings.Cut(route, " ")
	path = strings.NewReplacer("{name}", "missing", "{id}", "missing", "{node}", "a", "{number}", "999999", "{seq}", "1").Replace(path)
	r := must(http.NewRequestWithContext(deadline(t), method, base+path, nil))(t)
	if user != "" {
		r.SetBasicAuth(user, password)
	}
	resp := must(c.Do(r))(t)
	defer resp.Body.Close()
	return resp.StatusCode, string(must(io.ReadAll(resp.Body))(t))
}

// Every HTTP route is tried on every HTTP listener as every principal.
func TestG13EveryAPIOperationChecksTheCallersRole(t *testing.T) {
	c := sharedCluster.For(t)
	member, users := c.Nodes[1], principals(t, c)

	var document struct {
		Paths map[string]map[string]json.RawMessage
	}
	if err := member.Get(admin.PathOpenAPI, &document); err != nil {
		t.Fatal(err)
	}
	var documented []string
	for path, methods := range document.Paths {
		for method := range methods {
			documented = append(documented, strings.ToUpper(method)+" "+path)
		}
	}
	if slices.Sort(documented); !slices.Equal(documented, slices.Sorted(maps.Keys(apiOperations))) {
		t.Fatalf("apiOperations must list exactly the node's routes, which are:\n%s", strings.Join(documented, "\n"))
	}

	routes := maps.Clone(apiOperations)
	maps.Copy(routes, otherRoutes)
	withCertificate := &http.Client{Transport: &http.Transport{TLSClientConfig: edgeTLS(t)}}
	for _, route := range slices.Sorted(maps.Keys(routes)) { // sorted, so that a failure always reports the same routes
		least := routes[route]
		for who, user := range users {
			https := member.API().HTTPClient
			if who == edgeCertificate {
				https = withCertificate
			}
			status, body := request(t, https, "https://"+member.Admin, route, user)
			switch denied := status == http.StatusUnauthorized || status == http.StatusForbidden; {
			case user == "" && status != http.StatusUnauthorized,
				user != "" && who < least && status != http.StatusForbidden,
				who >= least && (denied || status >= http.StatusTooManyRequests):
				t.Errorf("admin listener: %s as %s: status %d: %.200s", route, principalNames[who], status, body)
			}

			public := route == "GET /metrics" || route == "GET /healthz" || route == "GET /readyz"
			status, body = request(t, http.DefaultClient, "http://"+member.Metrics, route, user)
			if (public && status != http.StatusOK) || (!public && status != http.StatusNotFound) {
				t.Errorf("metrics listener: %s as %s: status %d: %.200s", route, principalNames[who], status, body)
			}
			if status, _ := request(t, https, "https://"+member.WS, route, user); status < 400 {
				t.Errorf("WebSocket listener: %s as %s: status %d", route, principalNames[who], status)
			}
		}
	}
	if status, _ := request(t, http.DefaultClient, "http://"+member.Admin, "GET /v1/node", users[administrator]); status != 400 {
		t.Errorf("the admin listener without TLS: status %d", status)
	}
}

func TestG13MonitorMayPreviewOnlyAPolicy(t *testing.T) {
	c := sharedCluster.For(t)
	api := apiAs(c.Nodes[0], addUser(t, c, "site-monitor", admin.CreateRoleRequest{}, "monitor"))
	policy := admin.PolicyManifest(admin.PolicyDocument{})
	policy.Policy.Users = []model.UserRule{{Name: "nobody"}}
	if result := must(api.Apply(deadline(t), admin.ApplyRequest{Manifest: policy, DryRun: true}))(t); result.Effect.UnknownUsers != nil {
		t.Errorf("a monitor learns that these users do not exist: %q", result.Effect.UnknownUsers)
	}
	login := policy
	login.Users = []admin.ManifestUser{{Name: "alice", Password: admin.Secret{Value: "guess"}}}
	for what, request := range map[string]admin.ApplyRequest{
		"delete a grant":     {Delete: admin.ObjectRef{Kind: admin.KindRouter, Name: "edge"}, DryRun: true},
		"apply a policy":     {Manifest: policy},
		"compare a password": {Manifest: login, DryRun: true},
		"list the roles":     {Manifest: admin.Manifest{Sections: []string{admin.SectionRoles}}, Prune: true, DryRun: true},
	} {
		if _, err := api.Apply(deadline(t), request); !errors.Is(err, admin.ErrForbidden) {
			t.Errorf("%s: got %v, want a denial", what, err)
		}
	}
}

func TestG13BackupRoleCanDoNothingElse(t *testing.T) {
	c := sharedCluster.For(t)
	member := c.Nodes[0] // a member sends one backup at a time, and the matrix uses another
	user := addUser(t, c, "site-backup", admin.CreateRoleRequest{}, "backup")
	conn := connect(t, member, user)
	for operation, try := range amqpOperations {
		wantUnauthorized(t, operation, try(conn, unique("site/backup")))
	}
	routes := maps.Clone(apiOperations)
	maps.Copy(routes, otherRoutes)
	for route, least := range routes {
		if least <= wrongUser {
			continue // open to every user
		}
		want := http.StatusForbidden
		if route == "POST /v1/backup" {
			want = http.StatusOK
		}
		if status, body := request(t, member.API().HTTPClient, "https://"+member.Admin, route, user); status != want {
			t.Errorf("%s: status %d, want %d: %.200q", route, status, want, body)
		}
	}
	wantLogged(t, member, "admin action", user, "POST /v1/backup")
}

// At an edge or a router, even an administrator can do nothing that concerns the rest of the cluster.
func TestG13RoutersAreNotAdministrators(t *testing.T) {
	c := sharedCluster.For(t)
	ctx, user := deadline(t), addUser(t, c, "site-administrator", admin.CreateRoleRequest{}, "administrator")
	policy := must(c.Nodes[0].API().Policy(ctx))(t)
	ref := admin.SubscriptionRef{Name: unique("kept")}
	must(c.Nodes[0].API().CreateSubscription(ctx, admin.CreateSubscriptionRequest{Name: ref.Name, Address: "site/kept", Owner: "alice"}))(t)
	for _, n := range c.Routers {
		connect(t, n, user)
		api := apiAs(n, user)
		must(api.Node(ctx))(t)
		for what, err := range map[string]error{
			"list subscriptions": errorOf(api.Subscriptions(ctx, admin.ListSubscriptionsRequest{})),
			"delete":             errorOf(api.DeleteSubscription(ctx, admin.DeleteSubscriptionRequest{SubscriptionRef: ref})),
			"purge":              errorOf(api.Purge(ctx, admin.PurgeRequest{SubscriptionRef: ref})),
			"set the policy":     errorOf(api.SetPolicy(ctx, admin.SetPolicyRequest{Policy: policy})),
			"list users":         errorOf(api.Users(ctx)),
			"add a user":         errorOf(api.CreateUser(ctx, admin.CreateUserRequest{Name: "mallory"})),
			"close a connection": errorOf(api.CloseConnection(ctx,
				admin.CloseConnectionRequest{Node: "a", Number: 1})),
		} {
			if !errors.Is(err, admin.ErrForbidden) && (what != "close a connection" || !errors.Is(err, admin.ErrNotFound)) {
				t.Errorf("%s at %s: got %v, want a denial", what, n.Name, err)
			}
		}
		if _, err := n.API().Node(ctx); !errors.Is(err, admin.ErrUnauthenticated) {
			t.Errorf("%s knows the first administrator, who is not granted to it: %v", n.Name, err)
		}
	}
}

// amqpOperations are tried on a new address each.
var amqpOperations = map[string]func(c client, address string) error{
	"send":          func(c client, address string) error { return c.send(address, text("hello")) },
	"send with a /": func(c client, address string) error { return c.send("/"+address, text("hello")) },
	"relay": func(c client, address string) error {
		return c.send("", withProperties(goamqp.MessageProperties{To: &address}))
	},
	"receive":        func(c client, address string) error { return errorOf(c.receiver(address, nil)) },
	"subscribe":      func(c client, address string) error { return errorOf(c.receiver(address, durable(address))) },
	"create a queue": createQueue,
}

func createQueue(c client, address string) error {
	return errorOf(c.sender(address, &goamqp.SenderOptions{TargetCapabilities: []string{"queue"}}))
}

// Every AMQP operation is tried on every client listener as every principal, and as a user who has just the permissions.
func TestG13EveryAMQPOperationChecksPermissions(t *testing.T) {
	c := sharedCluster.For(t)
	member, users := c.Nodes[1], principals(t, c)
	rightUser := addUser(t, c, "site-user", everything("site/#"))
	listeners := map[string]string{
		"amqp": "amqp://" + member.AMQP, "amqps": "amqps://" + member.AMQPS,
		"websocket": "wss://" + member.WS, "admin": "wss://" + member.Admin + admin.PathAMQP,
	}
	for _, n := range c.Routers {
		connect(t, n, rightUser) // the last user to be added has arrived
		listeners[n.Name] = "amqps://" + n.AMQPS
	}
	for name, url := range listeners {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			if _, err := dial(t, url, ""); err == nil {
				t.Error("a client without SASL got in")
			}
			for _, sasl := range []goamqp.SASLType{goamqp.SASLTypeAnonymous(), goamqp.SASLTypeExternal("")} {
				var err error
				if strings.HasPrefix(url, "wss") {
					_, err = logIn(t, deadline(t), url, edgeTLS(t), sasl)
				} else {
					_, err = goamqp.Dial(deadline(t), url, &goamqp.ConnOptions{TLSConfig: edgeTLS(t), SASLType: sasl})
				}
				if err == nil {
					t.Error("a client with only an edge's certificate got in")
				}
			}
			for _, user := range append(users[wrongUser:], rightUser) {
				conn := must(dial(t, url, user))(t)
				for operation, try := range amqpOperations {
					err := try(conn, unique("site/matrix"))
					if user != rightUser && user != users[administrator] {
						wantUnauthorized(t, operation+" as "+user, err)
					} else if err != nil {
						t.Errorf("%s as %s: %v", operation, user, err)
					}
				}
			}
		})
	}
}
