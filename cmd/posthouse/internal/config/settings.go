package config

import (
	"strconv"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/router/websocket"
)

// newTable declares every setting of a node and binds it to c. The order is that of the help.
func newTable(c *Config) *table {
	t := &table{byKey: map[string]*setting{}}
	t.nodeSettings(c)
	t.clientSettings(&c.AMQP)
	t.securitySettings(c)
	t.clusterSettings(c)
	t.limitSettings(c)
	t.resourceSettings(c)
	return t
}

func (t *table) nodeSettings(c *Config) {
	t.group = "Node"
	t.value("node", "posthouse", "node name, unique in the network", name(&c.Node))
	t.value("zone", "", "rack or data center of this node", zone(&c.Zone)).
		detail("Nodes that may fail together share a zone. With cluster.replicas, the replicas of a shard go to distinct zones.",
			"Each member states only its own, and learns those of the others. The syntax is that of a Kubernetes label value.")
	t.value("data", "./posthouse-data", "data directory", text("DIR", &c.Data))
	t.value("waypoint", "true", "store messages; false runs only a router", boolean(&c.Waypoint)).
		detail("A waypoint node replicates queues and durable subscriptions with the other members of cluster.nodes.",
			"A router-only node reaches them through its connectors.")
	t.value("admin.listen", "127.0.0.1:8672", "address of the admin API and the web console", hostPort(&c.Admin.Listen))
	t.value("metrics.listen", "", "address for metrics and health checks", optionalAddress(hostPort, &c.Metrics.Listen)).
		detail("For example 0.0.0.0:9672. It serves only /metrics, /healthz and /readyz, without TLS or a login.",
			"The admin listener also serves them, to users with the role monitor.")
	t.value("metrics.max-backlogs", "1000", "backlogs per shard with their own metrics", positive(&c.Metrics.MaxBacklogs)).
		detail("Each non-empty backlog has about 12 series. Beyond this bound the fullest are chosen, and the cluster's status warns.")
	t.value("admin.hosts", "", "extra DNS names of the admin API, or *", hostNames(&c.Admin.Hosts)).
		detail("IP addresses, localhost, the machine's name and the hosts in cluster.nodes are always accepted.",
			"Without TLS, requests for other names are refused, to keep web pages from reaching the API.")
	t.value("admin.trusted-proxies", "", "senders of the PROXY protocol", networks(&c.Admin.TrustedProxies)).
		detail("Like amqp.trusted-proxies, for admin.listen.")
	t.value("log.level", "info", "one of debug, info, warn or error", oneOf("LEVEL", &c.Log.Level, "debug", "info", "warn", "error"))
	t.value("log.format", "text", "either text or json", oneOf("FORMAT", &c.Log.Format, "text", "json"))
	t.value("log.audit-file", "", "file for the audit log, instead of standard error", text("FILE", &c.Log.AuditFile)).
		detail("Admin actions, denials, logins and deletions are appended as JSON lines. Rotate it with copytruncate.")
	t.value("shutdown-timeout", "10s", "time to commit pending work at shutdown", duration(&c.ShutdownTimeout))
}

func (t *table) clientSettings(a *AMQP) {
	t.group = "AMQP clients"
	t.value("amqp.listen", "127.0.0.1:5672", "address for AMQP clients", hostPort(&a.Listen))
	t.value("amqp.advertise", "", "address announced to clients for failover", optionalAddress(reachable, &a.Advertise)).
		detail("Other nodes list it in failover-server-list. Its host also applies to amqp.tls.listen and amqp.websocket.listen.",
			"By default each listener's own address is announced, unless it is a wildcard,",
			"or loopback in a cluster that spans machines.")
	t.value("amqp.websocket.listen", "", "dedicated address for WebSocket clients", optionalAddress(hostPort, &a.WebSocket.Listen)).
		detail("It uses TLS (wss) if amqp.tls.cert is set. WebSocket clients can also connect to /amqp on admin.listen.")
	t.value("amqp.websocket.origins", "", "web origins that may connect, or *",
		parsed("ORIGIN,...", &a.WebSocket.Origins, websocket.ParseOrigins)).
		detail("For example https://app.example.com,*.example.org. The node's own host and port are always allowed.")
	t.value("amqp.trusted-proxies", "", "senders of the PROXY protocol", networks(&a.TrustedProxies)).
		detail("Load balancers, such as 10.0.0.5,10.1.0.0/24. On every AMQP client listener, connections from these addresses",
			"must begin with a PROXY header, version 1 or 2. Others must not.")
	t.value("amqp.max-frame-size", "64KiB", "largest frame accepted", size(&a.MaxFrameSize))
	t.value("amqp.max-message-size", "256MiB", "largest message accepted", size(&a.MaxMessageSize))
	t.value("amqp.idle-timeout", "60s", "close connections that are silent for this long", timeout(&a.IdleTimeout)).
		detail("A client whose host still answers TCP gets 2.5 times as long.")
	t.value("amqp.link-credit", "1000", "unsettled messages per publisher link", positive(&a.LinkCredit))
	t.value("amqp.max-sessions", "1024", "sessions per connection", positive(&a.MaxSessions))
	t.value("amqp.max-links", "8192", "links per connection", positive(&a.MaxLinks)).
		detail("One more link ends its session.")
	t.value("amqp.max-connections", "10000", "client connections per node", positive(&a.MaxConnections)).
		detail("Further connections are closed with amqp:resource-limit-exceeded.",
			"The default is for each GiB of memory. A low open file limit lowers this value.")
	t.value("amqp.max-node-links", "50000", "client links per node", positive(&a.MaxNodeLinks)).
		detail("Further links are refused with amqp:resource-limit-exceeded.",
			"The default is for each GiB of memory.")
	t.value("amqp.transaction-timeout", "5m", "roll back transactions that stay open this long", timeout(&a.TxnTimeout)).
		detail("The time starts with a transaction's first message or acknowledgement.")
	t.value("amqp.drain", "5s", "time for clients to finish their work at shutdown", duration(&a.Drain)).
		detail("Consumers get no new work, and each client is disconnected when it has finished.",
			"Idle clients are disconnected gradually, at least ten per second. `posthouse cluster drain` does the same.",
			"With 0s, or after a second SIGTERM, all are disconnected at once.")
}

func (t *table) securitySettings(c *Config) {
	t.group = "Authentication and TLS"
	a := &c.AMQP
	t.value("insecure", "false", "allow listeners beyond loopback without TLS or a login", boolean(&c.Insecure)).
		detail("Anyone who reaches them can then read and delete everything, unless auth.required is true.",
			"Without cluster.tls, the ports between nodes never authenticate.")
	t.value("auth.required", "auto", "require a login for AMQP and the admin API",
		oneOf("auto|true|false", &c.Auth.requiredSetting, "auto", "true", "false")).
		detail("If it is false, anonymous clients have every permission. With auto it is true if a first administrator is",
			"configured, or if the node listens or connects beyond loopback without insecure.")
	t.value("auth.admin-user", "admin", "name of the first administrator", text("NAME", &c.Auth.AdminUser))
	t.value("auth.admin-password-file", "", "password of the first administrator", text("FILE", &c.Auth.AdminPasswordFile)).
		detail("The file holds a password, or the verifier that `posthouse cluster init` writes. The environment variable",
			AdminPasswordEnv+" can hold either instead. It is used only while the cluster has no administrator.")
	t.value("auth.service-account-dir", "", "credentials for fetching Kubernetes' keys", text("DIR", &c.Auth.ServiceAccountDir)).
		detail("The directory holds a service account's token and ca.crt. A member uses them only for the issuer whose url is",
			"that token's iss claim, if an anonymous request fails. It then trusts ca.crt instead of the issuer's ca.")
	t.value("admin.tls.cert", "", "PEM certificate chain of the admin API", text("FILE", &c.Admin.TLS.Cert)).
		detail("The file is reloaded when it changes.")
	t.value("admin.tls.key", "", "PEM private key of admin.tls.cert", text("FILE", &c.Admin.TLS.Key))
	t.value("amqp.plain-without-tls", "false", "allow SASL PLAIN without TLS", boolean(&a.PlainWithoutTLS)).
		detail("This exposes passwords to anyone on the network path. SCRAM never needs TLS.")
	t.value("amqp.tls.listen", "", "address for amqps clients", optionalAddress(hostPort, &a.TLS.Listen)).
		detail("For example 0.0.0.0:5671. Clients can also start TLS on amqp.listen with the AMQP TLS header.")
	t.value("amqp.tls.cert", "", "PEM certificate chain shown to clients", text("FILE", &a.TLS.Cert)).
		detail("The file is reloaded when it changes.")
	t.value("amqp.tls.key", "", "PEM private key of amqp.tls.cert", text("FILE", &a.TLS.Key))
	t.list("amqp.tls.certs", []string{"cert", "key"}, "extra certificate, chosen by SNI", func() { a.TLS.SNI = nil }, c.addCertificate)
	t.value("amqp.tls.client-ca", "", "PEM CAs for client certificates", text("FILE", &a.TLS.CA)).
		detail("A client with a valid certificate can authenticate with SASL EXTERNAL or ANONYMOUS, as the user in its common name.")
	t.value("amqp.tls.client-crl", "", "revocation lists of those CAs, in PEM or DER", text("FILE", &a.TLS.CRL)).
		detail("The file is reloaded when it changes, and clients with a revoked certificate are disconnected.",
			"If the new file is invalid, or older than the one in use, the previous lists stay in use.")
	t.value("amqp.tls.require", requireNothing, "none, certificate or certificate-and-password",
		oneOf("CREDENTIALS", &a.TLS.require, requireNothing, requireCertificate, requireBoth)).
		detail("What every AMQP client of this node must present. With none, either of the two is enough.",
			"Otherwise the certificate must name the user who logs in, and clients without TLS, or at /amqp on admin.listen, are refused.",
			"The admin API and the console are not affected.")
}

func (t *table) clusterSettings(c *Config) {
	t.group = "Cluster and network"
	cl := &c.Cluster
	t.value("cluster.id", "posthouse", "cluster name; nodes with another are refused", name(&cl.ID))
	t.list("cluster.nodes", []string{"name", "raft", "router"}, "cluster member", func() { cl.Nodes = nil }, c.addNode).
		detail("List every member, including this node. raft and router are HOST:PORT, and the node listens on its own entry.",
			"The list only seeds a new cluster; afterwards `posthouse cluster add` and `remove` change the members.",
			"A new node lists the members and itself, and waits until it is added.")
	t.value("cluster.bind", "", "host to listen on, if not that in cluster.nodes", text("HOST", &cl.Bind)).
		detail("For example 0.0.0.0. The ports still come from cluster.nodes.")
	t.value("cluster.shards", strconv.Itoa(DefaultShards), "number of shards; fixed at the first start", positive(&cl.Shards)).
		detail("It must be the same on all members. A node refuses to start if its data has another number.")
	t.value("cluster.replicas", "0", "members that store each shard; 0 for all", replicas(&cl.Replicas)).
		detail("It must be the same on all nodes of a new cluster, and is cluster state once that has formed.",
			"Afterwards `posthouse cluster rebalance --replicas` changes it. Meta is always on every member.")
	t.list("listeners", []string{"address", "role", "cost"}, "extra listener", func() { c.Listeners = nil }, c.addListener).
		detail("role is inter-router (the default; accepts routers and edges), edge (only edges) or normal (clients).",
			"cost (default 1) is the minimum cost of an inter-router connection accepted here.")
	t.list("connectors", []string{"address", "role", "cost"}, "router to connect to", func() { c.Connectors = nil }, c.addConnector).
		detail("address is a member's router address or an inter-router listener. Other nodes are discovered from there.",
			"Messages take the path with the lowest total cost (default 1 per connection).",
			"With role edge this node is an edge router, and uses the first connector that responds.")
	t.value("cluster.members", "", "names of the members, on a node that is not one", names(&cl.Members)).
		detail("It is required with cluster.tls. The node takes users and admin requests only from members.",
			"It learns from these nodes which members were added and removed since, and stores that in its data directory.",
			"A final * matches any suffix.")
	t.value("cluster.tls.cert", "", "PEM certificate shown to other nodes", text("FILE", &cl.TLS.Cert)).
		detail("Its DNS names must include the node name. The file is reloaded when it changes.")
	t.value("cluster.tls.key", "", "PEM private key of cluster.tls.cert", text("FILE", &cl.TLS.Key))
	t.value("cluster.tls.ca", "", "PEM CA that signed all node certificates", text("FILE", &cl.TLS.CA)).
		detail("With cert, key and ca set, all traffic between nodes uses mutual TLS.")
}

func (t *table) limitSettings(c *Config) {
	l := &c.Subscriptions
	t.group = "Subscriptions and policies"
	t.value("limits.max-subscriptions", "100000", "durable subscriptions in the cluster", positive(&l.MaxSubscriptions)).
		detail("Further subscriptions are refused with amqp:resource-limit-exceeded, and so are those beyond about 14,000 per GiB " +
			"of memory. Set it identically on all members.")
	t.value("limits.undelete", "10m", "how long a deleted subscription can be restored", duration(&l.Undelete)).
		detail("The address of a removed queue rejects publishes for as long. " +
			"This includes subscriptions deleted by their clients. 0s turns it off. Set it identically on all members.")
	t.list("policies", model.FieldNames(), "rule of a new cluster's policy", func() { c.Policies = nil }, addRule(&c.Policies)).
		detail("It applies only at the cluster's first start; later, use posthouse apply. Rules have the same fields as in a manifest.",
			"An entry without a pattern is the default, which the other rules inherit.")
}

func (t *table) resourceSettings(c *Config) {
	t.group = "Memory and disk"
	d := &c.Disk
	t.value("memory", "1GiB", "memory limit, at least 192MiB; more on a large machine", size(&c.Memory)).
		detail("No peer can make the node exceed it.",
			"Unless set, it is a quarter of the machine's memory if that is more than 1GiB,",
			"but at most 80% of the container's limit or the machine's memory. Give all members the same.")
	t.value("disk.warn", "2GiB", "free space below which the largest backlogs stop growing", size(&d.Warn)).
		detail("One node causes only a warning; backlog limits, throttling and rejection start when no quorum has more space. " +
			"Unless set, it is twice disk.low.")
	t.value("disk.low", "1GiB", "free space below which publishers are throttled", size(&d.Low)).
		detail("Publishers get 1/64 of their credit. Unless set, it is at most 1/4 of the volume.")
	t.value("disk.full", "256MiB", "free space below which nothing more is stored", size(&d.Full)).
		detail("Publishes that need storage wait; others still flow. Unless set, it is at most 1/8 of the volume.")
	t.value("disk.reserve", "64MiB", "ballast file, released when the disk is full", size(&d.Reserve)).
		detail("It keeps acknowledgments and deletions working. Unless set, it is at most 1/16 of the volume.")
	t.value("disk.scrub", "24h", "interval between scans for corruption", duration(&d.Scrub)).
		detail("A scan also runs after each start. A node that finds corruption logs its location and exits.",
			"The replicas are compared as often. 0s turns both off.")
	t.value("disk.scrub-rate", "64MiB", "bytes per second read by a scan, at least 1MiB", size(&d.ScrubRate)).
		detail("A comparison of the replicas shares it. There, each record counts as at least 256 bytes, unless disk space is low.")
}
