package cluster

import (
	"cmp"
	"context"
	"crypto/tls"
	"crypto/x509"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"time"

	"github.com/posthouse/posthouse/cmd/posthouse/certs"
	"github.com/posthouse/posthouse/test/harness/testenv"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// The first administrator of a cluster with Options.CA.
const AdminUser, AdminPassword = "admin", "correct-horse"

// CertificateValidity is how long the certificates of nodes are valid. No test can run for longer.
const CertificateValidity = 24 * time.Hour

// EveryAddress is the role of Options.Users.
const EveryAddress = "every-address"

// secure issues a certificate to a node and configures TLS, if the cluster has a CA.
func (c *Cluster) secure(n *Node) {
	if c.options.CA == "" {
		return
	}
	ca := filepath.Join(c.options.CA, "ca.crt")
	pem, err := os.ReadFile(ca)
	if err != nil {
		c.t.Fatal(err)
	}
	roots := x509.NewCertPool()
	roots.AppendCertsFromPEM(pem)
	issued, err := certs.Issue(c.options.CA, certs.Request{
		Node: n.Name, Hosts: []string{"127.0.0.1", n.Name + ".example.com"}, Validity: CertificateValidity, Overwrite: true,
	})
	if err != nil {
		c.t.Fatal(err)
	}
	n.ca, n.Metrics = ca, testenv.FreeAddress(c.t)
	n.https = &http.Client{Timeout: 20 * time.Second, Transport: &http.Transport{TLSClientConfig: &tls.Config{RootCAs: roots}}}
	n.env = append(n.env, "POSTHOUSE_METRICS_LISTEN="+n.Metrics, "POSTHOUSE_CLUSTER_TLS_CA="+ca, "POSTHOUSE_AMQP_TLS_CLIENT_CA="+ca)
	for _, section := range []string{"AMQP", "ADMIN", "CLUSTER"} {
		n.env = append(n.env, "POSTHOUSE_"+section+"_TLS_CERT="+issued.Cert, "POSTHOUSE_"+section+"_TLS_KEY="+issued.Key)
	}
}

// metricsNames returns the variable with which Node.Metrics serves all metrics. The previous release always serves them, and
// refuses the variable.
func (n *Node) metricsNames() []string {
	if n.Metrics == "" || strings.Contains(filepath.Base(n.binary), "-previous-") {
		return nil
	}
	return []string{"POSTHOUSE_METRICS_NAMES=true"}
}

// secureRouter is like secure, for a node without a waypoint.
func (c *Cluster) secureRouter(n *Node) {
	if c.options.CA == "" {
		return
	}
	var members []string
	for _, m := range c.Nodes {
		members = append(members, m.Name)
	}
	n.AMQPS = testenv.FreeAddress(c.t)
	n.env = append(n.env, "POSTHOUSE_AUTH_REQUIRED=true", "POSTHOUSE_CLUSTER_MEMBERS="+strings.Join(members, ","),
		"POSTHOUSE_AMQP_TLS_LISTEN="+n.AMQPS)
	c.secure(n)
}

func (c *Cluster) addUsersAndGrants(o Options) {
	ctx, api, all := context.Background(), c.Nodes[0].API(), []string{"#"}
	check := func(_ any, err error) {
		if err != nil {
			c.t.Fatal(err)
		}
	}
	check(api.CreateRole(ctx, admin.CreateRoleRequest{Name: EveryAddress, Send: all, Receive: all, Create: all, CreateQueue: all}))
	for name, password := range o.Users {
		check(api.CreateUser(ctx, admin.CreateUserRequest{Name: name, Password: password, Roles: []string{EveryAddress}}))
	}
	if o.CA == "" || len(o.Routers) == 0 {
		return
	}
	grants := admin.Manifest{Sections: []string{admin.SectionRouters}}
	for _, r := range o.Routers {
		grants.Routers = append(grants.Routers, admin.RouterGrant{Name: r.Name, Interior: !r.Edge, Users: r.Users, Addresses: r.Addresses})
	}
	result, err := api.Apply(ctx, admin.ApplyRequest{Manifest: grants})
	check(nil, cmp.Or(err, result.Err()))
}

// API returns a new client of the node's admin API. With Options.CA it logs in as AdminUser.
func (n *Node) API() *admin.Client {
	if n.https == nil {
		return &admin.Client{URL: "http://" + n.Admin, Timeout: 20 * time.Second}
	}
	return &admin.Client{URL: "https://" + n.Admin, HTTPClient: n.https, User: AdminUser, Password: AdminPassword}
}
