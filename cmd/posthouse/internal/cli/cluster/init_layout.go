package cluster

import (
	"cmp"
	"fmt"
	"net"
	"path"
	"regexp"
	"slices"
	"strconv"
	"strings"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/command"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/exit"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/target"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/config"
)

// The conventional ports of a node. So that nodes can share a host, each node adds its port offset to all of these ports.
const (
	portAMQPS   = 5671
	portAMQP    = 5672
	portRaft    = 7100
	portRouter  = 7101
	portAdmin   = 8672
	portMetrics = 9672

	portStride = 10 // the difference between the port offsets of nodes on the same host
)

const defaultDataDir = "/var/lib/posthouse"

// layout holds the flags of cluster init that decide the nodes' addresses, zones and data directories.
type layout struct {
	nodes      []string // NAME=HOST
	zones      []string // NAME=ZONE
	data       string
	portOffset int
}

// member is a node of a new cluster.
type member struct {
	Name string `json:"name"`
	Host string `json:"host"`
	Zone string `json:"zone,omitempty"`
	Dir  string `json:"dir"`
	URL  string `json:"url"`
	API  string `json:"api"`

	data          string
	portOffset    int
	sharesMachine bool // the host is loopback, or another node has the same host
}

// address returns host:port, with the node's port offset added to the conventional port.
func (m *member) address(host string, port int) string {
	return net.JoinHostPort(host, strconv.Itoa(port+m.portOffset))
}

// hostKey returns a key that is equal for nodes on the same host. Such nodes need different ports.
func (m *member) hostKey() string {
	if m.Host == "localhost" {
		return "127.0.0.1"
	}
	return m.Host
}

// node returns the node's entry in cluster.nodes.
func (m *member) node() config.Node {
	return config.Node{Name: m.Name, Raft: m.address(m.Host, portRaft), Router: m.address(m.Host, portRouter)}
}

// place parses NAME=HOST values, and returns the new nodes with their ports, data directories and zones. Nodes on the same host
// get different ports. Errors mention the given flag.
func (l *layout) place(flag string, nodes []string, existing []member) ([]member, error) {
	all, err := parseMembers(flag, nodes, existing)
	if err := cmp.Or(err, command.AtLeast("port-offset", l.portOffset, 0)); err != nil {
		return nil, err
	}
	onHost := map[string]int{}
	for _, m := range all {
		onHost[m.hostKey()]++
	}
	for i := len(existing); i < len(all); i++ {
		m := &all[i]
		collides := func(other member) bool { return other.hostKey() == m.hostKey() && other.portOffset == m.portOffset }
		for m.portOffset = l.portOffset; slices.ContainsFunc(all[:i], collides); {
			m.portOffset += portStride
		}
		if m.portOffset > 65535-portMetrics {
			return nil, exit.Usagef("--port-offset: %d takes port %d beyond 65535; use a lower number", l.portOffset, portMetrics)
		}
		m.URL, m.API = "amqps://"+m.address(m.Host, portAMQPS), "https://"+m.address(m.Host, portAdmin)
		m.sharesMachine = target.IsLoopback(m.Host) || onHost[m.hostKey()] > 1
		switch m.data = cmp.Or(l.data, defaultDataDir); {
		case l.data == "" && target.IsLoopback(m.Host):
			m.data = "data" // next to the configuration, so that a local test needs no privileges
		case m.sharesMachine && len(all) > 1:
			m.data = path.Join(m.data, m.Name)
		}
	}
	added := all[len(existing):]
	return added, assignZones(added, l.zones)
}

// parseMembers parses NAME=HOST values, and returns the existing nodes followed by the new nodes.
func parseMembers(flag string, nodes []string, existing []member) ([]member, error) {
	example := "for example " + flag + " a=10.0.0.1,b=10.0.0.2,c=10.0.0.3"
	if len(nodes) == 0 {
		return nil, exit.Usagef("%s is required, %s", flag, example)
	}
	all := slices.Clone(existing)
	for _, text := range nodes {
		name, host, ok := strings.Cut(strings.TrimSpace(text), "=")
		if !ok {
			return nil, exit.Usagef("%s: %q is not NAME=HOST; %s", flag, text, example)
		}
		m := member{Name: name, Host: strings.ToLower(host)}
		if ip := net.ParseIP(strings.Trim(host, "[]")); ip != nil {
			m.Host = ip.String()
		}
		if err := cmp.Or(command.CheckName(flag, name), checkHost(flag, m.Host)); err != nil {
			return nil, err
		}
		// Node names go into certificates, where case is ignored, so compare the names without case. No node may be named
		// localhost, because every node's certificate contains that name.
		sameName := func(other member) bool { return strings.EqualFold(other.Name, name) }
		switch {
		case slices.Contains([]string{caDir, passwordFileName, "localhost", "127.0.0.1"}, strings.ToLower(name)):
			return nil, exit.Usagef("%s: the name %q is reserved; choose another", flag, name)
		case slices.ContainsFunc(existing, sameName):
			return nil, exit.Usagef("%s: node %q already has a directory; choose another name, or delete that directory", flag, name)
		case slices.ContainsFunc(all, sameName):
			return nil, exit.Usagef("%s: duplicate name %q", flag, name)
		case len(all) > 0 && target.IsLoopback(m.Host) != target.IsLoopback(all[0].Host):
			return nil, exit.Usagef("%s: only one of %s and %s is loopback, so the nodes could not reach each other; "+
				"use loopback for all nodes or for none", flag, all[0].Host, m.Host)
		}
		all = append(all, m)
	}
	return all, nil
}

var hostName = regexp.MustCompile(`^[\w-]+(\.[\w-]+)*$`)

// checkHost returns a usage error unless host is a DNS name or an IP address that can be connected to.
func checkHost(flag, host string) error {
	if config.IsWildcard(host) || (net.ParseIP(host) == nil && !hostName.MatchString(host)) {
		return exit.Usagef("%s: %q is not the DNS name or IP address of a host; write it without scheme or port, such as 10.0.0.1", flag, host)
	}
	return nil
}

// nodeConfig returns the posthouse.yaml of m.
func nodeConfig(t clusterTemplate, m member) []byte {
	var b []byte
	add := func(format string, args ...any) { b = fmt.Appendf(b, format+"\n", args...) }
	local := target.IsLoopback(m.Host)
	bind, loopback := "0.0.0.0", "127.0.0.1" // in Go, a listener on 0.0.0.0 accepts IPv6 too
	if local {
		bind, loopback = m.Host, m.Host
	}
	add("# Node %s of the Posthouse cluster %s. Paths are relative to this file. `posthouse serve --help` lists all settings.",
		m.Name, t.id)
	add("node: %q", m.Name)
	if m.Zone != "" {
		add("zone: %q", m.Zone)
	}
	add("data: %q", m.data)
	add("\nauth:")
	add("  required: true")
	add("  admin-password-file: admin.verifier  # of the user %s; used only while the cluster has no administrator", firstAdmin)
	add("\namqp:")
	add("  listen: %q  # without TLS, for this machine only", m.address(loopback, portAMQP))
	if !local {
		add("  advertise: %q  # TLS clients get this host, with the port below, for failover", m.address(m.Host, portAMQP))
	}
	add("  tls:")
	add("    listen: %q  # for clients", m.address(bind, portAMQPS))
	add("    cert: node.crt")
	add("    key: node.key")
	add("    # client-ca: ca.crt  # lets users log in with a certificate")
	add("\nadmin:")
	add("  listen: %q  # for operators", m.address(bind, portAdmin))
	add("  tls: {cert: node.crt, key: node.key}")
	add("\nmetrics:")
	add("  listen: %q  # /metrics, /healthz and /readyz, without TLS or login", m.address(bind, portMetrics))
	add("\ncluster:")
	add("  id: %q", t.id)
	if t.plan.Shards != config.DefaultShards {
		add("  shards: %d  # cannot be changed after the first start", t.plan.Shards)
	}
	if t.plan.Replicas > 0 {
		add("  replicas: %d  # of each shard; `posthouse cluster rebalance --replicas` changes it in a running cluster", t.plan.Replicas)
	}
	if !local {
		add("  bind: %q", bind)
	}
	add("  tls: {cert: node.crt, key: node.key, ca: ca.crt}")
	add("  nodes:  # the same on every node; `posthouse cluster add` and `remove` change the members of a running cluster")
	for _, n := range t.nodes {
		add("    %s", nodeEntry(n))
	}
	return b
}

// nodeEntry formats a node as a YAML item of cluster.nodes.
func nodeEntry(n config.Node) string {
	return fmt.Sprintf("- {name: %q, raft: %q, router: %q}", n.Name, n.Raft, n.Router)
}
