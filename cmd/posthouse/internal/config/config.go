package config

import (
	"fmt"
	"math"
	"net"
	"net/netip"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/pflag"

	"github.com/posthouse/posthouse/cmd/posthouse/certs"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/router/common/textfile"
	"github.com/posthouse/posthouse/router/websocket"
)

// MinMemory is the lowest valid value of Config.Memory.
const MinMemory = 192 << 20

// minScrubRate is the lowest valid value of Disk.ScrubRate, which also paces the comparison of replicas. A much slower comparison
// would pause so long between reads that the store would consider it abandoned.
const minScrubRate = 1 << 20

// MaxDrain is the highest valid value of AMQP.Drain.
const MaxDrain = time.Hour

// DefaultShards and MaxShards are the default and the highest valid value of Cluster.Shards.
const (
	DefaultShards = 3
	MaxShards     = 64
)

// Config is the configuration of one node. Sizes are in bytes. The table in settings.go documents each field. Support bundles
// contain the Config as JSON, so a field that holds a secret must not be exported.
type Config struct {
	Node     string
	Zone     string // empty if the node has no zone
	Data     string
	Waypoint bool // false for a node that runs only a router

	Insecure bool // allows listeners beyond loopback without TLS or a login

	AMQP    AMQP
	Admin   Admin
	Metrics Metrics
	Auth    Auth
	Cluster Cluster
	// Listeners are the extra listeners, besides AMQP.Listen and this node's router address in Cluster.Nodes.
	Listeners     []Listener
	Connectors    []Connector
	Subscriptions Subscriptions
	Policies      []model.Rule // the policy rules that a new cluster starts with
	Memory        int64
	Disk          Disk
	Log           Log

	// These fields report whether the operator set Memory, AMQP.MaxConnections and AMQP.MaxNodeLinks. If not, the node adapts the
	// default to the machine.
	MemorySet, MaxConnectionsSet, MaxNodeLinksSet bool
	// OpenFiles is the process's limit on open files, or zero if there is no limit. It is not a setting: `posthouse serve` reads
	// the limit from the operating system.
	OpenFiles int

	ShutdownTimeout time.Duration

	// TimeScale divides the timeouts that detect failed nodes. It is set only by TimeScaleEnv; zero means 1.
	TimeScale int
	// ElectionTimeout, if not zero, overrides raft.Config.HeartbeatTimeout. It is not a setting; package posthousetest sets it.
	ElectionTimeout time.Duration
}

// TimeScaleEnv is the environment variable with which tests set Config.TimeScale. The variable is not a supported setting, so it
// has no flag, no key in the file and no entry in the help.
const TimeScaleEnv = "POSTHOUSE_TEST_TIME_SCALE"

// AMQP configures the listeners for clients and the limits on clients.
type AMQP struct {
	Listen          string
	MaxFrameSize    int64
	MaxMessageSize  int64
	IdleTimeout     time.Duration
	LinkCredit      int
	MaxSessions     int
	MaxLinks        int
	MaxConnections  int
	MaxNodeLinks    int
	PlainWithoutTLS bool
	VirtualHost     string
	TrustedProxies  []netip.Prefix // load balancers that must send a PROXY protocol header
	Drain           time.Duration
	TxnTimeout      time.Duration
	Advertise       string // host:port announced to clients; if empty, it is derived from the listeners
	TLS             ClientTLS
	WebSocket       WebSocket
}

// TLS names PEM files. The zero value turns TLS off.
type TLS struct{ Cert, Key, CA string }

// Enabled reports whether TLS is configured.
func (t TLS) Enabled() bool { return t.Cert != "" }

// ClientTLS configures TLS for clients. Listen accepts connections that start with a TLS handshake (amqps), whereas AMQP.Listen
// accepts connections that start with the AMQP TLS header. Clients are asked for a certificate only if CA is set. SNI holds
// additional certificates, which are selected by the server name that a client requests.
type ClientTLS struct {
	TLS
	Listen string
	SNI    []certs.Pair
	CRL    string // file with the revocation lists of the CAs; may be empty

	require string // the credentials that clients must present (amqp.tls.require)
}

// The values of amqp.tls.require.
const (
	requireNothing     = "none"
	requireCertificate = "certificate"
	requireBoth        = "certificate-and-password"
)

// RequiresCertificate reports whether every AMQP client must present its user's certificate.
func (t ClientTLS) RequiresCertificate() bool {
	return t.require == requireCertificate || t.require == requireBoth
}

// RequiresPassword reports whether every AMQP client must send a password in addition to a certificate.
func (t ClientTLS) RequiresPassword() bool { return t.require == requireBoth }

// WebSocket configures AMQP over WebSocket, which the admin listener always serves. Listen is an optional dedicated listener,
// which uses TLS if AMQP.TLS is enabled.
type WebSocket struct {
	Listen  string
	Origins websocket.Origins
}

// Admin configures the HTTP listener of the admin API.
type Admin struct {
	Listen string
	Hosts  []string // additional DNS names under which the API answers

	TrustedProxies []netip.Prefix // load balancers that must send a PROXY protocol header
	TLS            TLS            // CA is not used
}

// Metrics configures the optional listener that serves metrics and health checks without a login.
type Metrics struct {
	Listen      string
	Names       bool // the listener also serves the metrics whose labels name users, subscriptions or addresses
	MaxBacklogs int  // maximum number of backlogs per shard that get their own time series
}

// Cluster describes the nodes that replicate messages. If Nodes is empty, this node is a single-node cluster.
type Cluster struct {
	ID     string
	Bind   string // host to listen on instead of the host in Nodes
	Shards int
	Nodes  []Node
	// Replicas is the number of members that store each shard of a new cluster. Zero means all.
	Replicas int
	// Members lists the names of the cluster's members, so that a node outside the cluster knows which routers to trust. A member
	// leaves it empty. A final * in a name matches any suffix.
	Members []string
	TLS     TLS // mutual TLS between nodes
}

// Node is a member of the cluster.
type Node struct {
	Name   string
	Raft   string // host:port for Raft
	Router string // host:port for inter-router AMQP
}

// Role is the kind of peer at the other end of a listener or connector.
type Role string

const (
	RoleNormal      Role = "normal"       // clients
	RoleInterRouter Role = "inter-router" // interior routers; a listener with this role also accepts edges
	RoleEdge        Role = "edge"         // on a listener: accept only edges; on a connector: this node is an edge
)

// Listener is an additional address to listen on.
type Listener struct {
	Address string
	Role    Role
	Cost    int // minimum routing cost of accepted connections; 0 for clients and edges
}

// Connector is an outgoing connection to another router.
type Connector struct {
	Address string
	Role    Role // RoleInterRouter or RoleEdge
	Cost    int  // routing cost, at least 1; the higher of the two ends' costs applies
}

// Subscriptions configures durable subscriptions; its keys start with "limits.".
type Subscriptions struct {
	MaxSubscriptions int // in the whole cluster
	Undelete         time.Duration
}

// Disk holds the free-space thresholds and the scrub schedule. A size that the operator did not set is zero, and package storage
// then chooses a value that fits the volume.
type Disk struct {
	Reserve int64 // size of a ballast file, freed so that acknowledgments and deletions work on a full disk
	Warn    int64 // free bytes below which publishers are warned and a warning is logged
	Low     int64 // free bytes below which publishers get less credit
	Full    int64 // free bytes below which no more messages are stored

	Scrub     time.Duration // interval between scans for corruption
	ScrubRate int64         // bytes per second
}

// Log configures the log, which goes to standard error. The audit records go there too, unless AuditFile is set.
type Log struct{ Level, Format, AuditFile string }

// Self returns this node's entry in Cluster.Nodes, or false if the node is not listed.
func (c *Config) Self() (Node, bool) {
	for _, n := range c.Cluster.Nodes {
		if n.Name == c.Node {
			return n, true
		}
	}
	return Node{}, false
}

// InitialPolicy returns the policy that a new cluster starts with.
func (c *Config) InitialPolicy() model.Policy { return policyOf(c.Policies) }

// policyOf returns the policy with the given rules. A rule without a pattern becomes the default.
func policyOf(rules []model.Rule) (p model.Policy) {
	for _, rule := range rules {
		if rule.Pattern == "" {
			p.Default = rule
		} else {
			p.Rules = append(p.Rules, rule)
		}
	}
	return p
}

// validationError is an error in the merged configuration, which may involve several settings. It is reported under the name
// keys[0]. If that setting is a list, item is the index of the offending entry.
type validationError struct {
	keys keys
	item int
	text string
}

type keys []string

func (k keys) errorf(format string, args ...any) *validationError {
	return &validationError{keys: k, text: fmt.Sprintf(format, args...)}
}

// validate checks ranges and the constraints between settings.
func (c *Config) validate() *validationError {
	if c.Data == "" {
		return keys{"data"}.errorf("is empty; name a directory, e.g. /var/lib/posthouse")
	}
	if _, _, err := net.SplitHostPort(c.Cluster.Bind); err == nil {
		return keys{"cluster.bind"}.errorf("%q has a port, but the ports come from cluster.nodes; write e.g. 0.0.0.0", c.Cluster.Bind)
	}
	if c.Cluster.Shards > MaxShards {
		return keys{"cluster.shards"}.errorf("%d is not between 1 and %d; 3 suits most clusters", c.Cluster.Shards, MaxShards)
	}
	if _, ok := c.Self(); len(c.Cluster.Nodes) > 0 && !ok {
		return keys{"node", "cluster.nodes"}.errorf("%q is not in cluster.nodes (%s); set node to one of them", c.Node,
			strings.Join(c.Cluster.Names(), ", "))
	}
	if invalid := c.validateNetwork(); invalid != nil {
		return invalid
	}
	if c.Disk.Full > c.Disk.Low {
		return keys{"disk.full", "disk.low"}.errorf("%s is above disk.low (%s), so publishers would be rejected "+
			"before they are throttled; raise disk.low or lower disk.full", FormatSize(c.Disk.Full), FormatSize(c.Disk.Low))
	}
	if c.Disk.Low > c.Disk.Warn {
		return keys{"disk.low", "disk.warn"}.errorf("%s is above disk.warn (%s), so publishers would be throttled without a warning; "+
			"raise disk.warn or lower disk.low", FormatSize(c.Disk.Low), FormatSize(c.Disk.Warn))
	}
	if c.Disk.ScrubRate < minScrubRate {
		return keys{"disk.scrub-rate"}.errorf("%s is too slow for scans to finish; use at least %s",
			FormatSize(c.Disk.ScrubRate), FormatSize(minScrubRate))
	}
	if c.AMQP.MaxFrameSize < 512 || c.AMQP.MaxFrameSize > 1<<30 {
		return keys{"amqp.max-frame-size"}.errorf("%d is not between 512 (the AMQP minimum) and 1GiB; 64KiB is typical",
			c.AMQP.MaxFrameSize)
	}
	if c.AMQP.MaxSessions < 2 || c.AMQP.MaxSessions > 65536 {
		return keys{"amqp.max-sessions"}.errorf("%d is not between 2 and 65536 (the AMQP maximum); 1024 is typical", c.AMQP.MaxSessions)
	}
	if c.AMQP.MaxLinks < 2 || c.AMQP.MaxLinks > math.MaxInt32 {
		return keys{"amqp.max-links"}.errorf("%d is not between 2 and %d; 8192 is typical", c.AMQP.MaxLinks, math.MaxInt32)
	}
	if c.AMQP.Drain > MaxDrain {
		return keys{"amqp.drain"}.errorf("%s is above the maximum of %s; it delays every shutdown, so use a value such as 30s",
			model.FormatDuration(c.AMQP.Drain), model.FormatDuration(MaxDrain))
	}
	if c.Memory < MinMemory {
		return keys{"memory"}.errorf("%s is too little; a node needs at least %s", FormatSize(c.Memory), FormatSize(MinMemory))
	}
	if invalid := validateRules(c.Policies); invalid != nil {
		return invalid
	}
	if invalid := c.validateTLS(); invalid != nil {
		return invalid
	}
	return c.validateSecurity()
}

// Edge reports whether this node is an edge router, which connects to one interior router and takes no part in routing.
func (c *Config) Edge() bool {
	return slices.ContainsFunc(c.Connectors, func(x Connector) bool { return x.Role == RoleEdge })
}

// validateNetwork checks that the node has one consistent role: cluster member, interior router or edge router.
func (c *Config) validateNetwork() *validationError {
	switch {
	case !c.Waypoint && len(c.Cluster.Nodes) > 0:
		return keys{"waypoint", "cluster.nodes"}.errorf("is false, but members of cluster.nodes store messages; " +
			"give this node connectors instead of cluster.nodes")
	case c.Edge() && c.Waypoint:
		return keys{"connectors", "waypoint"}.errorf("role edge makes this node an edge router, which stores nothing; set waypoint: false")
	case c.Edge() && slices.ContainsFunc(c.Connectors, func(x Connector) bool { return x.Role != RoleEdge }):
		return keys{"connectors"}.errorf("roles edge and inter-router cannot be mixed; " +
			"give all connectors role edge, in order of preference, or none")
	case c.Edge() && slices.ContainsFunc(c.Listeners, func(x Listener) bool { return x.Role != RoleNormal }):
		return keys{"listeners", "connectors"}.errorf("an edge router cannot accept other routers; its listeners must have role normal")
	case !c.Waypoint && len(c.Connectors)+len(c.Listeners) == 0:
		return keys{"waypoint", "connectors"}.errorf("is false, but the node is not part of a network; add connectors or listeners")
	case c.Waypoint && len(c.Cluster.Nodes) == 0 && len(c.Connectors) > 0:
		return keys{"connectors", "waypoint"}.errorf("a network can have only one cluster, and this node would be a second; " +
			"set waypoint: false, or make the other nodes connect to this one")
	}
	return nil
}

// validateRules reports the first pair of policy rules whose patterns conflict, so that it is ambiguous which rule applies.
func validateRules(rules []model.Rule) *validationError {
	conflicts := new(policyOf(rules)).Conflicts(1)
	if len(conflicts) == 0 {
		return nil
	}
	invalid := keys{"policies"}.errorf("%s", conflicts[0])
	for i := range rules { // point at the later of the two rules
		if slices.Contains(conflicts[0].Patterns[:], rules[i].Pattern) {
			invalid.item = i
		}
	}
	return invalid
}

func (c *Config) validateTLS() *validationError {
	for _, x := range []struct {
		prefix string
		tls    TLS
		ca     string
	}{{"amqp.tls.", c.AMQP.TLS.TLS, "client-ca"}, {"cluster.tls.", c.Cluster.TLS, "ca"}, {"admin.tls.", c.Admin.TLS, ""}} {
		switch all := (keys{x.prefix + "cert", x.prefix + "key", x.prefix + x.ca}); {
		case (x.tls.Cert == "") != (x.tls.Key == ""):
			return all[:2].errorf("a certificate needs its key; set both %scert and %skey", x.prefix, x.prefix)
		case x.tls.CA != "" && !x.tls.Enabled():
			return keys{all[2], all[0]}.errorf("requires %scert and %skey", x.prefix, x.prefix)
		}
	}
	if t := c.Cluster.TLS; t.Enabled() && t.CA == "" {
		return keys{"cluster.tls.ca", "cluster.tls.cert"}.errorf("is required to verify other nodes; `posthouse cert init` creates a CA")
	}
	if len(c.AMQP.TLS.SNI) > 0 && !c.AMQP.TLS.Enabled() {
		return keys{"amqp.tls.certs"}.errorf("requires amqp.tls.cert and amqp.tls.key, the certificate for all other server names")
	}
	if t := c.AMQP.TLS; t.CRL != "" && t.CA == "" {
		return keys{"amqp.tls.client-crl"}.errorf("requires amqp.tls.client-ca, with the CAs that have signed the CRLs")
	}
	if t := c.AMQP.TLS; t.RequiresCertificate() && t.CA == "" {
		return keys{"amqp.tls.require"}.errorf("is %s, so set amqp.tls.client-ca to the CAs of the clients", t.require)
	}
	if t := c.AMQP.TLS; t.RequiresCertificate() && !c.Auth.Required {
		return keys{"amqp.tls.require", "auth.required"}.errorf("is %s, but this node needs no login; set auth.required: true", t.require)
	}
	if c.AMQP.TLS.Listen != "" && !c.AMQP.TLS.Enabled() {
		return keys{"amqp.tls.listen"}.errorf("requires amqp.tls.cert and amqp.tls.key; `posthouse cert issue` creates them")
	}
	return nil
}

// Names returns the names of the members.
func (cl *Cluster) Names() []string {
	var names []string
	for _, n := range cl.Nodes {
		names = append(names, n.Name)
	}
	return names
}

// OnOneMachine reports whether all members have loopback addresses.
func (cl *Cluster) OnOneMachine() bool {
	return !slices.ContainsFunc(cl.Nodes, func(n Node) bool { return !IsLoopback(n.Router) })
}

// BindAddress returns the address to listen on for address, which is this node's Raft or router address in Nodes. If Bind is set,
// it replaces the host.
func (cl *Cluster) BindAddress(address string) string {
	_, port, err := net.SplitHostPort(address)
	if cl.Bind == "" || err != nil {
		return address
	}
	return net.JoinHostPort(cl.Bind, port)
}

// Load returns the validated configuration. It starts from the defaults and applies the file (unless path is empty),
// the environment and the flags of AddFlags (unless nil), in that order.
func Load(path string, environ []string, flags *pflag.FlagSet) (*Config, error) {
	c := &Config{}
	t := newTable(c)
	if err := t.setDefaults(); err != nil {
		return nil, err
	}
	if path != "" {
		text, err := textfile.Read(path)
		if err != nil {
			return nil, fmt.Errorf("read configuration: %w; check --config or $POSTHOUSE_CONFIG", err)
		}
		if err := t.readYAML(path, text); err != nil {
			return nil, err
		}
		c.resolvePaths(filepath.Dir(path), t.byKey["data"].source != "")
	}
	if err := t.readEnvironment(environ); err != nil {
		return nil, err
	}
	if err := c.readTimeScale(environ); err != nil {
		return nil, err
	}
	if flags != nil {
		if err := t.readFlags(flags); err != nil {
			return nil, err
		}
	}
	c.MemorySet = t.byKey["memory"].source != ""
	c.MaxConnectionsSet = t.byKey["amqp.max-connections"].source != ""
	c.MaxNodeLinksSet = t.byKey["amqp.max-node-links"].source != ""
	c.Auth.readPassword(environ)
	c.Auth.Required = c.Auth.requiredSetting == "true" || (c.Auth.requiredSetting == "auto" && c.requiresLoginByDefault())
	if t.byKey["disk.warn"].source == "" {
		c.Disk.Warn = 2 * c.Disk.Low
	}
	if invalid := c.validate(); invalid != nil {
		return nil, t.locate(invalid)
	}
	for key, size := range map[string]*int64{
		"disk.reserve": &c.Disk.Reserve, "disk.warn": &c.Disk.Warn, "disk.low": &c.Disk.Low, "disk.full": &c.Disk.Full,
	} {
		if t.byKey[key].source == "" {
			*size = 0
		}
	}
	return c, nil
}

// resolvePaths resolves the relative paths in a configuration file against dir, the file's directory, so that the directory can
// be copied as a whole. hasData reports whether the file has set Data.
func (c *Config) resolvePaths(dir string, hasData bool) {
	paths := []*string{&c.Auth.AdminPasswordFile, &c.Auth.ServiceAccountDir, &c.Log.AuditFile, &c.AMQP.TLS.CRL}
	for _, t := range []*TLS{&c.AMQP.TLS.TLS, &c.Admin.TLS, &c.Cluster.TLS} {
		paths = append(paths, &t.Cert, &t.Key, &t.CA)
	}
	for i := range c.AMQP.TLS.SNI {
		paths = append(paths, &c.AMQP.TLS.SNI[i].Cert, &c.AMQP.TLS.SNI[i].Key)
	}
	if hasData {
		paths = append(paths, &c.Data)
	}
	for _, p := range paths {
		if *p != "" && !filepath.IsAbs(*p) {
			*p = filepath.Join(dir, *p)
		}
	}
}

func (c *Config) readTimeScale(environ []string) (err error) {
	for _, e := range environ {
		if text, ok := strings.CutPrefix(e, TimeScaleEnv+"="); ok {
			if c.TimeScale, err = strconv.Atoi(text); err != nil || c.TimeScale < 1 || c.TimeScale > 10 {
				return fmt.Errorf("environment variable %s: invalid value %q; use a whole number from 1 to 10", TimeScaleEnv, text)
			}
		}
	}
	return nil
}
