package config

import (
	"fmt"
	"regexp"
	"slices"
	"sort"
	"strings"

	"github.com/posthouse/posthouse/waypoint/model"
)

// setting is one key: what it is called, what it is for, and how its text becomes a value.
type setting struct {
	key   string
	usage string
	def   string
	set   func(text string) error
	from  string // where its value comes from, as errors say it; empty for the default
	// a list of records: fields names them, add takes one; def and set are unused
	fields []string
	reset  func()
	add    func(record map[string]string) error
	items  []string // where its records come from, if that is a file
}

func (s *setting) isList() bool { return s.add != nil }

// env is the setting's environment variable.
func (s *setting) env() string {
	return "POSTHOUSE_" + strings.ToUpper(strings.NewReplacer(".", "_", "-", "_").Replace(s.key))
}

// table is all settings of one Config, in the order in which help shows them.
type table struct {
	settings []*setting
	byKey    map[string]*setting
	help     string // where all settings are listed
}

func newTable(c *Config) *table {
	t := &table{byKey: map[string]*setting{}, help: "`posthouse serve --help` lists all"}
	t.value("node", "posthouse", "this node's name, unique in its cluster", name(&c.Node))
	t.value("data", "./posthouse-data", "directory of everything durable", text(&c.Data))
	t.value("waypoint", "true", "keep messages for durable subscriptions, with the other nodes of cluster.nodes; false: a router alone, which finds those by the network", boolean(&c.Keeps))
	t.value("amqp.listen", "127.0.0.1:5672", "where AMQP clients connect", hostPort(&c.AMQP.Listen))
	t.value("amqp.advertise", "", "HOST:PORT where clients reach this node, which the other nodes tell theirs, who may fail over to it (failover-server-list); its host counts for amqp.tls.listen and amqp.websocket.listen, too. Default: what they listen on, unless that is a wildcard, or loopback while the nodes are on several machines", optional(reachable(&c.AMQP.Advertise)))
	t.value("amqp.max-frame-size", "64KiB", "largest frame taken from a peer", size(&c.AMQP.MaxFrameSize))
	t.value("amqp.max-message-size", "256MiB", "largest message taken", size(&c.AMQP.MaxMessageSize))
	t.value("amqp.idle-timeout", "60s", "a connection silent for this long is closed", duration(&c.AMQP.IdleTimeout))
	t.value("amqp.link-credit", "1000", "messages that a publisher's link may have unsettled", positive(&c.AMQP.LinkCredit))
	t.value("amqp.max-sessions", "1024", "sessions a connection", positive(&c.AMQP.MaxSessions))
	t.value("amqp.max-links", "8192", "links a connection; one more ends its session", positive(&c.AMQP.MaxLinks))
	t.value("amqp.max-connections", "10000", "connections of clients; one more is closed with amqp:resource-limit-exceeded. A low open file limit lowers it, and memory below 1GiB lowers the default", positive(&c.AMQP.MaxConnections))
	t.value("amqp.max-node-links", "200000", "links of all clients together; one more is refused with amqp:resource-limit-exceeded", positive(&c.AMQP.MaxNodeLinks))
	t.value("amqp.drain", "5s", "when the node stops its clients are asked to leave one after another, in random order, within this time, ten a second at least (0s: all at once; a second SIGTERM, too)", duration(&c.AMQP.Drain))
	t.value("amqp.anonymous", "true", "let clients in that do not log in", boolean(&c.AMQP.Anonymous))
	t.value("amqp.plain-without-tls", "false", "let clients send passwords that anybody on the way can read; without it SASL PLAIN needs TLS (SCRAM never does)", boolean(&c.AMQP.PlainAnywhere))
	t.value("amqp.tls.listen", "", "where clients connect that begin with TLS (amqps), e.g. 0.0.0.0:5671; others may begin it on amqp.listen with AMQP's TLS header", optional(hostPort(&c.AMQP.TLS.Listen)))
	t.value("amqp.tls.cert", "", "PEM file of the certificate that clients see, with what leads to its authority; read again when it changes", text(&c.AMQP.TLS.Cert))
	t.value("amqp.tls.key", "", "PEM file of its key", text(&c.AMQP.TLS.Key))
	t.list("amqp.tls.certs", []string{"cert", "key"}, "further certificates, for clients that ask for a name which is in one of these (SNI)", func() { c.AMQP.TLS.More = nil }, c.addCertificate)
	t.value("amqp.tls.client-ca", "", "PEM file of the authorities of clients' certificates: who shows a good one can log in with SASL EXTERNAL, as its common name", text(&c.AMQP.TLS.CA))
	t.value("amqp.websocket.listen", "", "where clients connect by WebSocket and nothing else is served, e.g. 0.0.0.0:8443, by TLS (wss) if there is amqp.tls.cert; beside it they may on admin.listen, at /amqp", optional(hostPort(&c.AMQP.WebSocket.Listen)))
	t.value("amqp.websocket.origins", "", "web pages that may connect, besides those of the node's own host and port: their origins, with commas, e.g. https://app.example.com,*.example.org (*: all)", origins(&c.AMQP.WebSocket.Origins))
	t.list("users", []string{"name", "password"}, "who may log in with a password (SASL SCRAM-SHA-256, SCRAM-SHA-512, PLAIN)", func() { c.Users = nil }, c.addUser)
	t.value("admin.listen", "127.0.0.1:8672", "where the API and the metrics are served", hostPort(&c.Admin.Listen))
	t.value("admin.hosts", "", "comma-separated DNS names under which the API answers (*: any), besides IP addresses, localhost, the machine's name and the hosts in cluster.nodes; other names are refused, to keep web pages out", hostNames(&c.Admin.Hosts))
	t.value("cluster.id", "posthouse", "nodes of other clusters are refused", name(&c.Cluster.ID))
	t.value("cluster.bind", "", "host to listen on for the cluster's ports, where it differs from cluster.nodes (e.g. 0.0.0.0)", text(&c.Cluster.Bind))
	t.value("cluster.shards", "3", "groups that the messages are spread over; fixed when the cluster first starts", positive(&c.Cluster.Shards))
	t.list("cluster.nodes", []string{"name", "raft", "router"}, "all nodes, this one too, the same on every node", func() { c.Cluster.Nodes = nil }, c.addNode)
	t.list("listeners", []string{"address", "role", "cost"}, "where to listen beside amqp.listen and cluster.nodes; role: inter-router (default), for the connectors of other nodes, edge, for those of edges alone, or normal, for clients. cost (default 1) is what a way that comes there costs at least", func() { c.Listeners = nil }, c.addListener)
	t.list("connectors", []string{"address", "role", "cost"}, "other nodes that this one connects to, at their cluster.nodes' router address or an inter-router listener; all others are found by them. Messages take the way that costs the least (default 1 each). With role edge this node is an edge, below the first of them that answers", func() { c.Connectors = nil }, c.addConnector)
	t.value("cluster.routers", "", "names of nodes beside cluster.nodes that may join the network, with commas, e.g. edge-*,r7, where nodes show certificates (cluster.tls)", names(&c.Cluster.Routers))
	t.value("cluster.tls.cert", "", "PEM file of the certificate that this node shows to others; its DNS names hold the node's; read again when it changes", text(&c.Cluster.TLS.Cert))
	t.value("cluster.tls.key", "", "PEM file of its key", text(&c.Cluster.TLS.Key))
	t.value("cluster.tls.ca", "", "PEM file of the authority of all nodes' certificates; with these three nodes speak TLS with each other, and with nobody else", text(&c.Cluster.TLS.CA))
	t.limits("limits.default.", &c.Limits.Default, map[string]string{"max-messages": "100000", "max-bytes": "1GiB", "max-age": "7d", "max-in-flight": "1000", "max-deliveries": "none", "ack-timeout": "none", "expires-after": "none", "overflow": "drop-oldest"}, "where a subscription names none: ")
	t.limits("limits.max.", &c.Limits.Max, map[string]string{"max-messages": "10000000", "max-bytes": "100GiB", "max-age": "90d", "max-in-flight": "10000", "max-deliveries": "none", "ack-timeout": "none", "expires-after": "none"}, "the most that a subscription may ask for (none: whatever it likes): ")
	t.value("limits.max-subscriptions", "100000", "durable subscriptions of the whole cluster, the same on every node; one more is refused with amqp:resource-limit-exceeded", positive(&c.Limits.MaxSubscriptions))
	t.value("limits.undelete", "10m", "how long a durable subscription that was removed, by its client too, can come back with its backlog (0s: not at all); the same on every node", duration(&c.Limits.Undelete))
	t.list("policies", policyFields, "limits and behaviour by address pattern; the most specific one counts", func() { c.Policy = nil }, addRule(&c.Policy))
	t.value("memory", "1GiB", "bound on the node's memory, whatever its peers do; at least 192MiB. Unless set, it is lowered to 80% of the container's limit or the machine's memory", size(&c.Memory))
	t.value("disk.reserve", "64MiB", "ballast, freed when the disk is full so that confirming and deleting still work. Unless set, at most 1/16 of the volume", size(&c.Disk.Reserve))
	t.value("disk.warn", "2GiB", "free space on the disk of any node that keeps a message, below which its publishers and the log are told that it gets short. Unless set, twice disk.low", size(&c.Disk.Warn))
	t.value("disk.low", "1GiB", "free space, likewise, below which publishers have less credit (1/64). Unless set, at most 1/4 of the volume", size(&c.Disk.Low))
	t.value("disk.full", "256MiB", "free space, likewise, below which what would have to be kept is refused; direct messages go on. Unless set, at most 1/8 of the volume", size(&c.Disk.Full))
	t.value("disk.scrub", "24h", "how often all that is kept is read to find damage, beside once after the start; a node that finds some ends and says where (0s: never)", duration(&c.Disk.Scrub))
	t.value("disk.scrub-rate", "64MiB", "bytes a second that are read for that at most", size(&c.Disk.ScrubRate))
	t.value("log.level", "info", "debug, info, warn or error", oneOf(&c.Log.Level, "debug", "info", "warn", "error"))
	t.value("log.format", "text", "text or json", oneOf(&c.Log.Format, "text", "json"))
	t.value("shutdown-timeout", "10s", "time for clients and disks when the node stops", duration(&c.ShutdownTimeout))
	return t
}

func (t *table) value(key, def, usage string, set func(string) error) {
	t.put(&setting{key: key, def: def, usage: usage, set: set})
}

func (t *table) list(key string, fields []string, usage string, reset func(), add func(map[string]string) error) {
	t.put(&setting{key: key, fields: fields, usage: usage, reset: reset, add: add})
}

// limits declares a setting for each limit. Without an overflow there is none of that.
func (t *table) limits(prefix string, l *model.Limits, defaults map[string]string, usage string) {
	for _, f := range model.LimitFields() {
		t.value(prefix+f.Name, defaults[f.Name], usage+f.Usage, optional(func(text string) error { return f.Set(l, text) }))
	}
	if overflow := defaults["overflow"]; overflow != "" {
		names := model.OverflowNames()
		t.value(prefix+"overflow", overflow, usage+"what happens at the limit: "+strings.Join(names, ", "), func(text string) (err error) {
			l.Overflow, err = model.ParseOverflow(text)
			return err
		})
	}
}

func (t *table) put(s *setting) {
	if t.byKey[s.key] != nil {
		panic("setting " + s.key + " is in the table twice")
	}
	t.byKey[s.key] = s
	t.settings = append(t.settings, s)
}

func (t *table) setDefaults() error {
	for _, s := range t.settings {
		if s.isList() {
			continue
		}
		if err := s.set(s.def); err != nil {
			return fmt.Errorf("default of %s: %w", s.key, err)
		}
	}
	return nil
}

// locate says where what is wrong comes from: the first of its settings that somebody has set. Defaults are never wrong alone.
func (t *table) locate(c *conflict) error {
	if items := t.byKey[c.keys[0]].items; c.item < len(items) {
		return fmt.Errorf("%s: %s: %s", items[c.item], c.keys[0], c.text)
	}
	for _, key := range c.keys {
		if from := t.byKey[key].from; from != "" {
			return fmt.Errorf("%s: %s: %s", from, c.keys[0], c.text)
		}
	}
	return fmt.Errorf("%s: %s", c.keys[0], c.text)
}

// unknown explains a key that is in no setting, with the nearest that is.
func (t *table) unknown(key string) error {
	best, bestDistance := "", len(key)/2+2
	for _, s := range t.settings {
		if d := distance(key, s.key); d < bestDistance {
			best, bestDistance = s.key, d
		}
	}
	if best != "" {
		return fmt.Errorf("%s: there is no such setting; did you mean %s?", key, best)
	}
	return fmt.Errorf("%s: there is no such setting; %s", key, t.help)
}

// isSection tells whether key is the beginning of other keys.
func (t *table) isSection(key string) bool {
	for _, s := range t.settings {
		if strings.HasPrefix(s.key, key+".") {
			return true
		}
	}
	return false
}

// distance is how many single-character edits turn a into b.
func distance(a, b string) int {
	row := make([]int, len(b)+1)
	for j := range row {
		row[j] = j
	}
	for i := 1; i <= len(a); i++ {
		diagonal := row[0]
		row[0] = i
		for j := 1; j <= len(b); j++ {
			change := diagonal
			if a[i-1] != b[j-1] {
				change++
			}
			diagonal = row[j]
			row[j] = min(change, row[j]+1, row[j-1]+1)
		}
	}
	return row[len(b)]
}

// othersEnvironment is what the commands read that talk to a node.
var othersEnvironment = []string{"POSTHOUSE_CONFIG", "POSTHOUSE_URL", "POSTHOUSE_API", "POSTHOUSE_TLS_CA", "POSTHOUSE_TLS_CERT", "POSTHOUSE_TLS_KEY"}

// serviceVariable matches the NAME=VALUE pairs that Kubernetes adds to a pod's environment for each Service in its
// namespace. Their names start with the Service's name, so a Service called posthouse or posthouse-admin shares the
// prefix of the settings. The value is part of the match: POSTHOUSE_ADMIN_PORT=tcp://10.96.0.7:8672 comes from
// Kubernetes, but POSTHOUSE_ADMIN_PORT=8672 is an operator's mistake and must be reported.
var serviceVariable = regexp.MustCompile(`^\w+_(` + strings.Join([]string{
	`SERVICE_HOST=[0-9a-fA-F.:]+`,
	`SERVICE_PORT(_\w+)?=\d+`,
	`PORT(_\d+_(TCP|UDP|SCTP))?=(tcp|udp|sctp)://.+`,
	`PORT_\d+_(TCP|UDP|SCTP)_(PROTO|PORT|ADDR)=.+`,
}, "|") + `)$`)

// unknownVariable returns the error for an environment variable that names no setting.
func (t *table) unknownVariable(key string) error {
	remedy, bestDistance := t.help, 4
	for _, s := range t.settings {
		if d := distance(key, s.env()); d < bestDistance {
			remedy, bestDistance = "did you mean "+s.env()+"?", d
		}
	}
	return fmt.Errorf("environment variable %s: there is no such setting; %s", key, remedy)
}

func (t *table) readEnvironment(environ []string) error {
	byEnv := map[string]*setting{}
	for _, s := range t.settings {
		byEnv[s.env()] = s
	}
	sort.Strings(environ)
	for _, e := range environ {
		key, value, _ := strings.Cut(e, "=")
		if !strings.HasPrefix(key, "POSTHOUSE_") || slices.Contains(othersEnvironment, key) || strings.HasPrefix(key, "POSTHOUSE_TEST_") {
			continue
		}
		s := byEnv[key]
		if s == nil {
			if serviceVariable.MatchString(e) {
				continue
			}
			return t.unknownVariable(key)
		}
		if err := s.apply(strings.Split(value, ";")); err != nil {
			return fmt.Errorf("environment variable %s: %w", key, err)
		}
		s.from = "environment variable " + key
	}
	return nil
}

// apply sets a value, or for a list all its records (name=a,raft=...), from text.
func (s *setting) apply(texts []string) error {
	if !s.isList() {
		return s.set(strings.Join(texts, ";"))
	}
	s.reset()
	s.items = nil
	for _, text := range texts {
		if strings.TrimSpace(text) == "" {
			continue
		}
		record := map[string]string{}
		for _, part := range strings.Split(text, ",") {
			field, value, ok := strings.Cut(strings.TrimSpace(part), "=")
			if !ok {
				return fmt.Errorf("%q is not FIELD=VALUE; write e.g. %s", part, s.example())
			}
			if _, twice := record[field]; twice {
				return fmt.Errorf("%s stands twice in %q", field, text)
			}
			record[field] = value
		}
		if err := s.addChecked(record); err != nil {
			return err
		}
	}
	return nil
}

func (s *setting) addChecked(record map[string]string) error {
	for field := range record {
		if !s.hasField(field) {
			return fmt.Errorf("%q is no field of %s; its fields are %s", field, s.key, strings.Join(s.fields, ", "))
		}
	}
	return s.add(record)
}

func (s *setting) hasField(field string) bool {
	for _, f := range s.fields {
		if f == field {
			return true
		}
	}
	return false
}

func (s *setting) example() string {
	parts := make([]string, 0, len(s.fields))
	for _, f := range s.fields[:min(3, len(s.fields))] {
		parts = append(parts, f+"=...")
	}
	return strings.Join(parts, ",")
}
