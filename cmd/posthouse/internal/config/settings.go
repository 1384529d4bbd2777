package config

import (
	"strconv"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/router/websocket"
)

// newTable declares every setting of a node, and binds each setting to a field of c. The help lists the settings in this order.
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
		detail("Give nodes that may fail together the same zone. If cluster.replicas is set, a shard's replicas go to different zones.",
			"Each member sets only its own zone, and learns the zones of the others. A zone must be a valid Kubernetes label value.")
	t.value("data", "./posthouse-data", "data directory", text("DIR", &c.Data))
	t.value("waypoint", "true", "store messages; false runs only a router", boolean(&c.Waypoint)).
		detail("A waypoint node replicates queues and durable subscriptions with the other members of cluster.nodes.",
			"A router-only node reaches the members through its connectors.")
	t.value("admin.listen", "127.0.0.1:8672", "address of the admin API and the web console", hostPort(&c.Admin.Listen))
	t.value("metrics.listen", "", "address for metrics and health checks", optionalAddress(hostPort, &c.Metrics.Listen)).
		detail("For example 0.0.0.0:9672. This listener serves only /metrics, /healthz and /readyz, without TLS or a login.",
			"The admin listener also serves these paths, to users with the role monitor.")
	t.value("metrics.names", "false", "serve metrics with names on metrics.listen", boolean(&c.Metrics.Names)).
		detail("Anyone who can reach metrics.listen then sees the names of users, subscriptions, addresses, brokers and issuers.",
			"By default, only the admin listener serves the metrics that have such names.")
	t.value("metrics.max-backlogs", "1000", "maximum backlogs per shard that have their own metrics", positive(&c.Metrics.MaxBacklogs)).
		detail("Each non-empty backlog has about 12 time series. If a shard has more backlogs, only the fullest are reported, and " +
			"`posthouse cluster status` shows a warning.")
	t.value("admin.hosts", "", "extra DNS names of the admin API, or *", hostNames(&c.Admin.Hosts)).
		detail("IP addresses, localhost, the machine's name and the hosts in cluster.nodes are always accepted.",
			"Without TLS, requests for other names are refused, to keep web pages from reaching the API.")
	t.value("admin.trusted-proxies", "", "load balancers that send a PROXY protocol header", networks(&c.Admin.TrustedProxies)).
		detail("Like amqp.trusted-proxies, for admin.listen.")
	t.value("log.level", "info", "one of debug, info, warn or error", oneOf("LEVEL", &c.Log.Level, "debug", "info", "warn", "error"))
	t.value("log.format", "text", "either text or json", oneOf("FORMAT", &c.Log.Format, "text", "json"))
	t.value("log.audit-file", "", "file for the audit log, instead of standard error", text("FILE", &c.Log.AuditFile)).
		detail("Admin actions, denials, logins and deletions are appended as JSON lines. Rotate the file with copytruncate.")
	t.value("shutdown-timeout", "10s", "time to commit pending work at shutdown", duration(&c.ShutdownTimeout))
}

func (t *table) clientSettings(a *AMQP) {
	t.group = "AMQP clients"
	t.value("amqp.listen", "127.0.0.1:5672", "address for AMQP clients", hostPort(&a.Listen))
	t.value("amqp.advertise", "", "address announced to clients for failover", optionalAddress(reachable, &a.Advertise)).
		detail("Other nodes send this address to clients in failover-server-list. Its host also applies to amqp.tls.listen and "+
			"amqp.websocket.listen.",
			"By default each listener's own address is announced, unless it is a wildcard,",
			"or loopback in a cluster that spans machines.")
	t.value("amqp.websocket.listen", "", "dedicated address for WebSocket clients", optionalAddress(hostPort, &a.WebSocket.Listen)).
		detail("This listener uses TLS (wss) if amqp.tls.cert is set. WebSocket clients can also connect to /amqp on admin.listen.")
	t.value("amqp.websocket.origins", "", "web origins that may connect, or *",
		parsed("ORIGIN,...", &a.WebSocket.Origins, websocket.ParseOrigins)).
		detail("For example https://app.example.com,*.example.org. The node's own host and port are always allowed.")
	t.value("amqp.trusted-proxies", "", "load balancers that send a PROXY protocol header", networks(&a.TrustedProxies)).
		detail("For example 10.0.0.5,10.1.0.0/24. On every AMQP client listener, connections from these addresses",
			"must begin with a PROXY header, version 1 or 2. Connections from other addresses must not send the header.")
	t.value("amqp.virtual-host", "/", "the virtual host that RabbitMQ's clients may ask for", parsed("NAME", &a.VirtualHost, parseVirtualHost)).
		detail("A cluster has one set of queues and exchanges, so give all its nodes the same value.",
			"A client whose hostname is vhost:NAME is refused if it names another virtual host. Other hostnames are ignored.")
	t.value("amqp.max-frame-size", "64KiB", "largest frame accepted", size(&a.MaxFrameSize))
	t.value("amqp.max-message-size", "256MiB", "largest message accepted", size(&a.MaxMessageSize))
	t.value("amqp.idle-timeout", "60s", "close connections that are silent for this long", timeout(&a.IdleTimeout)).
		detail("If the client's host still responds at the TCP level, the node waits 2.5 times as long.")
	t.value("amqp.link-credit", "1000", "maximum unsettled messages per publisher link", positive(&a.LinkCredit))
	t.value("amqp.max-sessions", "1024", "maximum sessions per connection", positive(&a.MaxSessions))
	t.value("amqp.max-links", "8192", "maximum links per connection", positive(&a.MaxLinks)).
		detail("If a client attaches a link beyond this limit, the node ends that link's session.")
	t.value("amqp.max-connections", "10000", "maximum client connections per node", positive(&a.MaxConnections)).
		detail("Further connections are closed with amqp:resource-limit-exceeded.",
			"The default is per GiB of the setting memory. A low open file limit lowers this value.")
	t.value("amqp.max-node-links", "50000", "maximum client links per node", positive(&a.MaxNodeLinks)).
		detail("Further links are refused with amqp:resource-limit-exceeded.",
			"The default is per GiB of the setting memory.")
	t.value("amqp.transaction-timeout", "5m", "roll back transactions that stay open this long", timeout(&a.TxnTimeout)).
		detail("The time starts with a transaction's first message or acknowledgement.")
	t.value("amqp.drain", "5s", "time for clients to finish their work at shutdown", duration(&a.Drain)).
		detail("Consumers receive no new messages, and each client is disconnected when it has finished.",
			"Idle clients are disconnected gradually, at least ten per second. `posthouse cluster drain` does the same.",
			"With 0s, or after a second SIGTERM, all clients are disconnected at once.")
}

func (t *table) securitySettings(c *Config) {
	t.group = "Authentication and TLS"
	a := &c.AMQP
	t.value("insecure", "false", "allow listeners beyond loopback without TLS or a login", boolean(&c.Insecure)).
		detail("Anyone who can reach these listeners can then read and delete everything, unless auth.required is true.",
			"Without cluster.tls, connections between nodes are never authenticated.")
	t.value("auth.required", "auto", "require a login for AMQP and the admin API",
		oneOf("auto|true|false", &c.Auth.requiredSetting, "auto", "true", "false")).
		detail("If it is false, anonymous clients have every permission. With auto, a login is required if a first administrator is",
			"configured, or if the node listens or connects beyond loopback and insecure is not set.")
	t.value("auth.admin-user", "admin", "name of the first administrator", text("NAME", &c.Auth.AdminUser))
	t.value("auth.admin-password-file", "", "file with the password of the first administrator", text("FILE", &c.Auth.AdminPasswordFile)).
		detail("The file holds a password, or the verifier that `posthouse cluster init` writes. The environment variable",
			AdminPasswordEnv+" can hold either value instead. The password is used only while the cluster has no administrator.")
	t.value("auth.service-account-dir", "", "credentials for fetching Kubernetes signing keys", text("DIR", &c.Auth.ServiceAccountDir)).
		detail("The directory holds a service account's token and ca.crt. A member uses them only for the issuer whose url is",
			"that token's iss claim, and only if an anonymous request fails. The member then trusts ca.crt instead of the issuer's ca.")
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
	t.value("amqp.tls.client-crl", "", "revocation lists of the client CAs, in PEM or DER", text("FILE", &a.TLS.CRL)).
		detail("The file is reloaded when it changes, and clients with a revoked certificate are disconnected.",
			"If the new file is invalid, or older than the one in use, the previous lists stay in use.")
	t.value("amqp.tls.require", requireNothing, "none, certificate or certificate-and-password",
		oneOf("CREDENTIALS", &a.TLS.require, requireNothing, requireCertificate, requireBoth)).
		detail("The credentials that every AMQP client of this node must present. With none, a certificate or a password is enough.",
			"Otherwise the certificate must name the user who logs in, and clients without TLS, or at /amqp on admin.listen, are refused.",
			"The admin API and the console are not affected.")
}

func (t *table) clusterSettings(c *Config) {
	t.group = "Cluster and network"
	cl := &c.Cluster
	t.value("cluster.id", "posthouse", "cluster name, which must match on all nodes", name(&cl.ID))
	t.list("cluster.nodes", []string{"name", "raft", "router"}, "cluster member", func() { cl.Nodes = nil }, c.addNode).
		detail("List every member, including this node. raft and router are HOST:PORT, and the node listens on its own entry.",
			"The list only seeds a new cluster; afterwards `posthouse cluster add` and `remove` change the members.",
			"On a new node, list the existing members and the new node. The node then waits until you add it.")
	t.value("cluster.bind", "", "host to listen on, instead of the host in cluster.nodes", text("HOST", &cl.Bind)).
		detail("For example 0.0.0.0. The ports still come from cluster.nodes.")
	t.value("cluster.shards", strconv.Itoa(DefaultShards), "number of shards; fixed at the first start", positive(&cl.Shards)).
		detail("It must be the same on all members. A node refuses to start if its data was created with a different number of shards.")
	t.value("cluster.replicas", "0", "members that store each shard; 0 for all", replicas(&cl.Replicas)).
		detail("The value must be the same on all nodes of a new cluster. Once the cluster has formed, it stores the value itself.",
			"Afterwards `posthouse cluster rebalance --replicas` changes the value. Every member always stores the meta group.")
	t.list("listeners", []string{"address", "role", "cost"}, "extra listener", func() { c.Listeners = nil }, c.addListener).
		detail("role is inter-router (the default; accepts routers and edges), edge (only edges) or normal (clients).",
			"cost (default 1) is the minimum cost of an inter-router connection accepted here.")
	t.list("connectors", []string{"address", "role", "cost"}, "router to connect to", func() { c.Connectors = nil }, c.addConnector).
		detail("address is a member's router address or an inter-router listener. Other nodes are discovered from there.",
			"Messages take the path with the lowest total cost (default 1 per connection).",
			"With role edge this node is an edge router, and uses the first connector that responds.")
	t.value("cluster.members", "", "names of the members; only for nodes outside the cluster", names(&cl.Members)).
		detail("This setting is required with cluster.tls. The node accepts user accounts and admin requests only from members.",
			"The node learns about later membership changes from these members, and stores the changes in its data directory.",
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
	t.value("limits.max-subscriptions", "100000", "maximum durable subscriptions in the cluster", positive(&l.MaxSubscriptions)).
		detail("Further subscriptions are refused with amqp:resource-limit-exceeded. Memory also limits the number, to about 14,000 " +
			"per GiB of memory. Set it identically on all members.")
	t.value("limits.undelete", "10m", "how long a deleted subscription can be restored", duration(&l.Undelete)).
		detail("The address of a removed queue rejects publishes for the same time. " +
			"You can also restore subscriptions that their clients deleted. 0s disables undelete. Set it identically on all members.")
	t.list("policies", model.FieldNames(), "initial policy rule of a new cluster", func() { c.Policies = nil }, addRule(&c.Policies)).
		detail("These rules are read only at the cluster's first start; later, use posthouse apply.",
			"Rules have the same fields as in a manifest.",
			"An entry without a pattern is the default, which the other rules inherit.")
}

func (t *table) resourceSettings(c *Config) {
	t.group = "Memory and disk"
	d := &c.Disk
	t.value("memory", "1GiB", "memory limit, at least 192MiB; more on a large machine", size(&c.Memory)).
		detail("No client or other node can make this node exceed the limit.",
			"By default, the limit is 1GiB or a quarter of the machine's memory, whichever is larger,",
			"but at most 80% of the container's limit or the machine's memory. Give all members the same limit.")
	t.value("disk.warn", "2GiB", "free space below which the largest backlogs stop growing", size(&d.Warn)).
		detail("Low disk space on one node causes only a warning. Backlog limits, throttling and rejection each start when fewer " +
			"than a quorum of the members have more free space than the threshold. The default is twice disk.low.")
	t.value("disk.low", "1GiB", "free space below which publishers are throttled", size(&d.Low)).
		detail("Publishers get 1/64 of their normal credit. The default is capped at 1/4 of the volume.")
	t.value("disk.full", "256MiB", "free space below which nothing more is stored", size(&d.Full)).
		detail("Messages that must be stored wait. Other messages are still delivered. The default is capped at 1/8 of the volume.")
	t.value("disk.reserve", "64MiB", "size of a ballast file, freed when the disk is full", size(&d.Reserve)).
		detail("The freed space keeps acknowledgments and deletions working. The default is capped at 1/16 of the volume.")
	t.value("disk.scrub", "24h", "interval between scans for corruption", duration(&d.Scrub)).
		detail("A scan also runs after each start. A node that finds corruption logs where the corruption is, and exits.",
			"The replicas are compared with each other at the same interval. 0s disables both scans and comparisons.")
	t.value("disk.scrub-rate", "64MiB", "bytes per second read by a scan, at least 1MiB", size(&d.ScrubRate)).
		detail("Comparisons of the replicas share this rate with scans. In a comparison, each record counts as at least 256 bytes, " +
			"unless disk space is low.")
}
