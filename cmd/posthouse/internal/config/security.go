package config

import (
	"fmt"
	"os"
	"slices"
	"strings"

	"github.com/posthouse/posthouse/router/common/auth"
	"github.com/posthouse/posthouse/router/common/textfile"
)

// AdminPasswordEnv is the environment variable with the first administrator's password. The password has no key in the file, and
// no flag, because a flag would show in the process list.
const AdminPasswordEnv = "POSTHOUSE_AUTH_ADMIN_PASSWORD"

// Auth configures logins. Users and roles are cluster state, and not part of a node's configuration.
type Auth struct {
	Required          bool
	requiredSetting   string // auto, true or false
	AdminUser         string
	AdminPasswordFile string
	adminPassword     string // from AdminPasswordEnv
	ServiceAccountDir string
}

func (a *Auth) readPassword(environ []string) {
	for _, e := range environ {
		if password, ok := strings.CutPrefix(e, AdminPasswordEnv+"="); ok {
			a.adminPassword = password
		}
	}
}

func (a *Auth) hasAdmin() bool { return a.AdminPasswordFile != "" || a.adminPassword != "" }

// AdminVerifier returns the verifier of the first administrator's password, or nil if none is configured.
func (a *Auth) AdminVerifier() (v *auth.Verifier, err error) {
	source, secret := AdminPasswordEnv, a.adminPassword
	if a.AdminPasswordFile != "" {
		content, err := textfile.Read(a.AdminPasswordFile)
		if err != nil {
			return nil, fmt.Errorf("auth.admin-password-file: %w; it must be readable by user ID %d", err, os.Geteuid())
		}
		source, secret = "auth.admin-password-file "+a.AdminPasswordFile, strings.TrimRight(string(content), "\r\n")
	} else if secret == "" {
		return nil, nil
	}
	if strings.HasPrefix(secret, auth.VerifierPrefix) {
		v = new(auth.Verifier)
		err = v.UnmarshalText([]byte(secret))
	} else {
		v, err = auth.NewVerifier(secret)
	}
	if err != nil {
		return nil, fmt.Errorf("%s: %w", source, err)
	}
	return v, nil
}

// TrustedRouters returns the names of the routers that this node trusts as cluster members (auth.Config.Members). Without
// cluster.tls the result is nil, which means that all routers are trusted. On a member (a node that runs the store, c.Waypoint),
// the result has only the node's own name, because the other names come from the cluster's member list. A node that runs only a
// router trusts the names in cluster.members.
func (c *Config) TrustedRouters() []string {
	switch {
	case !c.Cluster.TLS.Enabled():
		return nil
	case c.Waypoint:
		return []string{c.Node}
	}
	return c.Cluster.Members
}

// exposure is a listener or connector that reaches beyond loopback.
type exposure struct {
	key, address string
	tls          bool
	remedy       string // tells the operator how to enable TLS
	clients      bool   // true if the peers are clients or operators, not other nodes
}

// exposures lists the listeners and connectors that reach beyond loopback. The metrics listener is omitted, because it is
// read-only.
func (c *Config) exposures() []exposure {
	const plain = "keep it on 127.0.0.1, and serve clients on amqp.tls.listen with amqp.tls.cert and amqp.tls.key"
	all := []exposure{
		{"amqp.listen", c.AMQP.Listen, false, plain, true},
		{"amqp.tls.listen", c.AMQP.TLS.Listen, true, "", true},
		{"amqp.websocket.listen", c.AMQP.WebSocket.Listen, c.AMQP.TLS.Enabled(), "set amqp.tls.cert and amqp.tls.key", true},
		{"admin.listen", c.Admin.Listen, c.Admin.TLS.Enabled(), "set admin.tls.cert and admin.tls.key", true},
	}
	betweenNodes := func(key, address string) {
		all = append(all, exposure{key, address, c.Cluster.TLS.Enabled(),
			"set cluster.tls.cert, cluster.tls.key and cluster.tls.ca", false})
	}
	for _, n := range c.Cluster.Nodes {
		for _, address := range []string{n.Raft, n.Router} {
			betweenNodes("cluster.nodes", address)
			betweenNodes("cluster.bind", c.Cluster.BindAddress(address))
		}
	}
	for _, l := range c.Listeners {
		if l.Role == RoleNormal {
			all = append(all, exposure{"listeners", l.Address, false, plain, true})
		} else {
			betweenNodes("listeners", l.Address)
		}
	}
	for _, k := range c.Connectors {
		betweenNodes("connectors", k.Address)
	}
	return slices.DeleteFunc(all, func(e exposure) bool { return e.address == "" || IsLoopback(e.address) })
}

// Unprotected returns the keys of the settings that reach beyond loopback without TLS or without a login. The result is empty
// unless Insecure is set, because Load otherwise refuses such settings.
func (c *Config) Unprotected() (settings []string) {
	for _, e := range c.exposures() {
		if (!e.tls || (e.clients && !c.Auth.Required)) && !slices.Contains(settings, e.key) {
			settings = append(settings, e.key)
		}
	}
	return settings
}

func (c *Config) requiresLoginByDefault() bool {
	return c.Auth.hasAdmin() || (!c.Insecure && len(c.exposures()) > 0)
}

// validateSecurity refuses a configuration that would let other machines in without TLS and a login (G13), or that would
// require a login without creating a user.
func (c *Config) validateSecurity() *validationError {
	const alternatives = "\n  `posthouse cluster init --nodes a=HOST,b=HOST,c=HOST` writes a secure configuration with certificates." +
		"\n  On a network that you trust, --insecure turns this check off."
	for _, e := range c.exposures() {
		switch {
		case c.Insecure:
		case !e.tls:
			return keys{e.key}.errorf("%s is beyond loopback and has no TLS; %s.%s", e.address, e.remedy, alternatives)
		case e.clients && !c.Auth.Required:
			return keys{"auth.required"}.errorf("is false, so anyone who reaches %s (%s) would have every permission; "+
				"remove the setting, or listen on 127.0.0.1.%s", e.address, e.key, alternatives)
		}
	}
	switch a := &c.Auth; {
	case a.AdminPasswordFile != "" && a.adminPassword != "":
		return keys{"auth.admin-password-file"}.errorf("is set, and so is %s; remove one of them", AdminPasswordEnv)
	case c.Waypoint && a.Required && !a.hasAdmin():
		return keys{"auth.admin-password-file"}.errorf("this node requires a login, so it needs a first administrator; "+
			"name a file that holds a password, or set %s.%s", AdminPasswordEnv, alternatives)
	case !c.Waypoint && a.hasAdmin():
		return keys{"auth.admin-password-file", "waypoint"}.errorf("only members create the first administrator; "+
			"remove this setting and %s, and set auth.required", AdminPasswordEnv)
	case c.Waypoint && len(c.Cluster.Members) > 0:
		return keys{"cluster.members"}.errorf("is for nodes with waypoint: false; a member knows the others from the cluster")
	case !c.Waypoint && c.Cluster.TLS.Enabled() && len(c.Cluster.Members) == 0:
		return keys{"cluster.members", "cluster.tls.cert"}.errorf("is required with cluster.tls on a node that is not a member; " +
			"list the names in the members' cluster.nodes, such as a,b,c")
	}
	if err := auth.CheckUserName(c.Auth.AdminUser); err != nil {
		return keys{"auth.admin-user"}.errorf("%v", err)
	}
	return nil
}
