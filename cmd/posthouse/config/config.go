package config

import (
	"fmt"
	"net"
	"os"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/posthouse/posthouse/router/websocket"
	"github.com/posthouse/posthouse/waypoint/model"
)

// LeastMemory is the least that a node can be configured to take.
const LeastMemory = 192 << 20

// MostDrain is the longest that a node can be told to take for letting its clients go.
const MostDrain = time.Hour

// Config is everything that can be set for one node. Sizes are in bytes.
type Config struct {
	Node  string // this node's name, unique in its network
	Data  string // directory of everything durable
	Keeps bool   // it keeps messages; else it is a router alone

	AMQP    AMQP
	Admin   Admin
	Cluster Cluster
	// Listeners are for other routers and for clients, beside AMQP.Listen and the one in Cluster.Nodes.
	Listeners  []Listener
	Connectors []Connector
	Users      []User
	Limits     Limits
	Policy     []model.Rule // a rule a pattern
	Memory     int64        // bound on what the node takes, whatever its peers do; LeastMemory or more
	Disk       Disk
	Log        Log

	// MemorySet and MaxConnectionsSet report whether the operator set Memory and AMQP.MaxConnections. The node may
	// lower the defaults to fit the machine.
	MemorySet, MaxConnectionsSet bool
	// OpenFiles is the process's limit on open files, or zero for none. It is not a setting.
	OpenFiles int

	ShutdownTimeout time.Duration

	// TimeScale divides the timeouts that detect failed nodes. It is set only by TimeScaleEnv; zero means 1.
	TimeScale int
}

// TimeScaleEnv is the environment variable with which tests set Config.TimeScale. It is not a supported setting, so it has
// no flag and no key in the file, and the help does not list it.
const TimeScaleEnv = "POSTHOUSE_TEST_TIME_SCALE"

// AMQP is what clients meet.
type AMQP struct {
	Listen         string
	MaxFrameSize   int64
	MaxMessageSize int64
	IdleTimeout    time.Duration
	LinkCredit     int
	MaxSessions    int // a connection
	MaxLinks       int // a connection
	MaxConnections int // of all clients
	MaxNodeLinks   int // of all clients
	Anonymous      bool
	PlainAnywhere  bool // passwords may come without TLS
	Drain          time.Duration
	Advertise      string // host:port where clients reach this node; "": see Entrance
	TLS            ClientTLS
	WebSocket      WebSocket
}

// TLS is PEM files; none: no TLS.
type TLS struct{ Cert, Key, CA string }

// On tells whether there is TLS.
func (t TLS) On() bool { return t.Cert != "" }

// ClientTLS is TLS for clients. They may begin it on the listener of AMQP, with its TLS header; Listen is for those that
// begin with TLS (amqps). CA are the authorities of clients' certificates; none: they are not asked for one. Those who ask for a name that
// is in one of More get that certificate.
type ClientTLS struct {
	TLS
	Listen string
	More   []Certificate
}

// Certificate is the PEM files of one.
type Certificate struct{ Cert, Key string }

// WebSocket is for clients that come by it. They may do so on the HTTP listener of the API; Listen is for nobody else, with
// TLS (wss) if there is TLS for clients.
type WebSocket struct {
	Listen  string
	Origins websocket.Origins
}

// Admin is the HTTP listener of the API and the metrics.
type Admin struct {
	Listen string
	Hosts  []string // additional DNS names under which the API answers
}

// Cluster is who keeps messages together. Without nodes the node is a cluster of its own.
type Cluster struct {
	ID     string
	Bind   string // host to listen on in place of the host in Nodes
	Shards int
	Nodes  []Node
	// Routers are the names of nodes that may join the network beside Nodes, if there is TLS; * at the end of one stands for anything.
	Routers []string
	TLS     TLS // between nodes, both ways; CA is who has signed the nodes' certificates
}

// Node is a member of the cluster as all members see it.
type Node struct {
	Name   string
	Raft   string // host:port of consensus
	Router string // host:port of the other routers' AMQP
}

// Role says who is at the other end of a listener.
type Role string

// Roles.
const (
	RoleNormal      Role = "normal"       // clients
	RoleInterRouter Role = "inter-router" // other routers, and edges
	RoleEdge        Role = "edge"         // edges alone; of a connector: this node is one
)

// Listener is one more address that is listened on.
type Listener struct {
	Address string
	Role    Role
	Cost    int // of ways that come there, 0 for clients and edges
}

// Connector is a way to another router.
type Connector struct {
	Address string
	Role    Role // inter-router or edge
	Cost    int  // of using it, 1 or more: the higher one of its two ends holds
}

// User may log in with SASL PLAIN.
type User struct{ Name, Password string }

// Limits are those of subscriptions that name none (Default) and the most that any may ask for (Max), where no policy says otherwise.
type Limits struct {
	Default, Max     model.Limits
	MaxSubscriptions int // of the whole cluster
	Undelete         time.Duration
}

// Disk is when a node stops keeping before its disk is full. Sizes that the operator did not set are zero, and storage
// fits them to the volume.
type Disk struct {
	Reserve int64 // ballast that is freed so that confirming and deleting still work
	Warn    int64 // free bytes below which people and publishers of what is kept are told
	Low     int64 // free bytes below which publishers of what is kept have less credit
	Full    int64 // free bytes below which durable publishes are refused

	Scrub     time.Duration // how often all tables are read to find damage
	ScrubRate int64         // bytes a second read for that at most
}

// Log is where the log goes: always standard error.
type Log struct{ Level, Format string }

// Self returns this node's entry in the cluster, or ok=false for a node that is alone.
func (c *Config) Self() (Node, bool) {
	for _, n := range c.Cluster.Nodes {
		if n.Name == c.Node {
			return n, true
		}
	}
	return Node{}, false
}

// conflict is what no single value shows: what is wrong with it, and which settings it comes from, the one to be named first. Of a list, item
// is the record.
type conflict struct {
	keys keys
	item int
	text string
}

type keys []string

func (k keys) wrong(format string, args ...any) *conflict {
	return &conflict{keys: k, text: fmt.Sprintf(format, args...)}
}

// validate checks what no single value shows.
func (c *Config) validate() *conflict {
	if c.Data == "" {
		return keys{"data"}.wrong("is empty; name a directory, e.g. /var/lib/posthouse")
	}
	if _, _, err := net.SplitHostPort(c.Cluster.Bind); err == nil {
		return keys{"cluster.bind"}.wrong("%q has a port, but the ports come from cluster.nodes; write e.g. 0.0.0.0", c.Cluster.Bind)
	}
	if c.Cluster.Shards > 64 {
		return keys{"cluster.shards"}.wrong("%d is not between 1 and 64; 3 is a good number", c.Cluster.Shards)
	}
	if _, ok := c.Self(); len(c.Cluster.Nodes) > 0 && !ok {
		return keys{"node", "cluster.nodes"}.wrong("%q is not in cluster.nodes (%s); set node to one of them", c.Node, strings.Join(c.Cluster.names(), ", "))
	}
	if wrong := c.validateNetwork(); wrong != nil {
		return wrong
	}
	if c.Disk.Full > c.Disk.Low {
		return keys{"disk.full", "disk.low"}.wrong("%s is above disk.low (%s): publishers would be refused before they lose credit; raise disk.low or lower disk.full", FormatSize(c.Disk.Full), FormatSize(c.Disk.Low))
	}
	if c.Disk.Low > c.Disk.Warn {
		return keys{"disk.low", "disk.warn"}.wrong("%s is above disk.warn (%s): publishers would lose credit before anybody is warned; raise disk.warn or lower disk.low", FormatSize(c.Disk.Low), FormatSize(c.Disk.Warn))
	}
	if c.AMQP.MaxFrameSize < 512 || c.AMQP.MaxFrameSize > 1<<30 {
		return keys{"amqp.max-frame-size"}.wrong("%d is not between 512 (the least that AMQP allows) and 1GiB; write e.g. 64KiB", c.AMQP.MaxFrameSize)
	}
	if c.AMQP.Drain > MostDrain {
		return keys{"amqp.drain"}.wrong("%s is above %s: whoever stops a node waits for it; write e.g. 30s", FormatDuration(c.AMQP.Drain), FormatDuration(MostDrain))
	}
	if c.Memory < LeastMemory {
		return keys{"memory"}.wrong("%s is too little; a node needs at least %s", FormatSize(c.Memory), FormatSize(LeastMemory))
	}
	if !c.AMQP.Anonymous && len(c.Users) == 0 && c.AMQP.TLS.CA == "" {
		return keys{"users", "amqp.anonymous"}.wrong("is empty and amqp.anonymous is false: nobody could log in; add a user, allow anonymous clients, or let clients come with certificates (amqp.tls.client-ca)")
	}
	if wrong := validateRules("policies", c.Policy); wrong != nil {
		return wrong
	}
	return c.validateTLS()
}

// Edge tells whether the node is one: it is below another, in place of being a full member of the network.
func (c *Config) Edge() bool {
	return slices.ContainsFunc(c.Connectors, func(x Connector) bool { return x.Role == RoleEdge })
}

// validateNetwork keeps who is a member of a waypoint cluster apart from who only finds it by the network.
func (c *Config) validateNetwork() *conflict {
	switch {
	case !c.Keeps && len(c.Cluster.Nodes) > 0:
		return keys{"waypoint", "cluster.nodes"}.wrong("false is for a node that keeps nothing, and the nodes of cluster.nodes keep messages together; give this one connectors in place of cluster.nodes")
	case c.Edge() && c.Keeps:
		return keys{"connectors", "waypoint"}.wrong("a connector of role edge makes this node an edge, which keeps no messages; set waypoint: false")
	case c.Edge() && slices.ContainsFunc(c.Connectors, func(x Connector) bool { return x.Role != RoleEdge }):
		return keys{"connectors"}.wrong("roles edge and inter-router don't go together: an edge has one node above it, and no neighbours; give all connectors role edge, the best first, or none")
	case c.Edge() && slices.ContainsFunc(c.Listeners, func(x Listener) bool { return x.Role != RoleNormal }):
		return keys{"listeners", "connectors"}.wrong("this node is an edge (connectors, role edge), and no other node can be below it; listeners of an edge have role normal")
	case !c.Keeps && len(c.Connectors)+len(c.Listeners) == 0:
		return keys{"waypoint", "connectors"}.wrong("false is for a node that is a part of a network, and this one is alone; give it connectors, or listeners that others connect to")
	case c.Keeps && len(c.Cluster.Nodes) == 0 && len(c.Connectors) > 0:
		return keys{"connectors", "waypoint"}.wrong("a network has one cluster that keeps messages, and this node would be a second one; set waypoint: false, or have the others connect to this one")
	}
	return nil
}

// validateRules finds rules between which it is open which counts.
func validateRules(key string, rules []model.Rule) *conflict {
	ties := (&model.Policy{Rules: rules}).Conflicts(1)
	if len(ties) == 0 {
		return nil
	}
	wrong := keys{key}.wrong("%s", ties[0])
	for i := range rules { // the later one, whose place says more than the list's
		if slices.Contains(ties[0].Patterns[:], rules[i].Pattern) {
			wrong.item = i
		}
	}
	return wrong
}

func (c *Config) validateTLS() *conflict {
	for _, x := range []struct {
		prefix string
		tls    TLS
		ca     string
	}{{"amqp.tls.", c.AMQP.TLS.TLS, "client-ca"}, {"cluster.tls.", c.Cluster.TLS, "ca"}} {
		switch all := (keys{x.prefix + "cert", x.prefix + "key", x.prefix + x.ca}); {
		case (x.tls.Cert == "") != (x.tls.Key == ""):
			return all[:2].wrong("a certificate and its key belong together; set both %scert and %skey", x.prefix, x.prefix)
		case x.tls.CA != "" && !x.tls.On():
			return keys{all[2], all[0]}.wrong("is of no use without %scert and %skey", x.prefix, x.prefix)
		}
	}
	if t := c.Cluster.TLS; t.On() && t.CA == "" {
		return keys{"cluster.tls.ca", "cluster.tls.cert"}.wrong("is missing: nodes let in who shows a certificate that it has signed; `posthouse cert init` makes one")
	}
	if len(c.AMQP.TLS.More) > 0 && !c.AMQP.TLS.On() {
		return keys{"amqp.tls.certs"}.wrong("is of no use without amqp.tls.cert and amqp.tls.key, which are for clients that ask for no other name")
	}
	if c.AMQP.TLS.Listen != "" && !c.AMQP.TLS.On() {
		return keys{"amqp.tls.listen"}.wrong("is of no use without amqp.tls.cert and amqp.tls.key; `posthouse cert issue` makes them")
	}
	return nil
}

func (cl *Cluster) names() []string {
	var names []string
	for _, n := range cl.Nodes {
		names = append(names, n.Name)
	}
	return names
}

// OnOneMachine tells whether all nodes reach each other by loopback.
func (cl *Cluster) OnOneMachine() bool {
	return !slices.ContainsFunc(cl.Nodes, func(n Node) bool { return !IsLoopback(n.Router) })
}

// BindAddress is where to listen for an address that others are given.
func (cl *Cluster) BindAddress(address string) string {
	if cl.Bind == "" {
		return address
	}
	_, port, err := net.SplitHostPort(address)
	if err != nil {
		return address
	}
	return net.JoinHostPort(cl.Bind, port)
}

// Load reads the file (if path is not empty), the environment and the flags into the defaults, in this order, and
// validates the whole.
func Load(path string, environ []string, flags *Flags) (*Config, error) {
	c := &Config{}
	t := newTable(c)
	if err := t.setDefaults(); err != nil {
		return nil, err
	}
	if path != "" {
		text, err := os.ReadFile(path)
		if err != nil {
			return nil, fmt.Errorf("read configuration: %w; check --config or $POSTHOUSE_CONFIG", err)
		}
		if err := t.readYAML(path, text); err != nil {
			return nil, err
		}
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
	c.MemorySet = t.byKey["memory"].from != ""
	c.MaxConnectionsSet = t.byKey["amqp.max-connections"].from != ""
	if wrong := c.validate(); wrong != nil {
		return nil, t.locate(wrong)
	}
	for key, size := range map[string]*int64{
		"disk.reserve": &c.Disk.Reserve, "disk.warn": &c.Disk.Warn, "disk.low": &c.Disk.Low, "disk.full": &c.Disk.Full,
	} {
		if t.byKey[key].from == "" {
			*size = 0
		}
	}
	return c, nil
}

// readTimeScale sets c.TimeScale from TimeScaleEnv, if environ has it.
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
