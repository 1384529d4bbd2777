package node

import (
	"fmt"
	"log/slog"
	"strings"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/config"
	"github.com/posthouse/posthouse/waypoint"
)

// Check validates the configuration as Open would, but skips the checks that need the node's ports or data. It returns a summary
// of the configuration, with one subject per line.
func Check(cfg *config.Config) ([]string, error) {
	n := &Node{cfg: cfg, log: slog.New(slog.DiscardHandler)}
	if err := n.setUpTLS(); err != nil {
		return nil, err
	}
	if n.nodeCerts != nil && n.nodeCerts.NodeError() != nil {
		return nil, fmt.Errorf("cluster.tls.cert: %w", n.nodeCerts.NodeError())
	}
	if _, err := cfg.Auth.AdminVerifier(); err != nil {
		return nil, err
	}
	if err := checkInitialPolicy(cfg); err != nil {
		return nil, err
	}
	summary := n.summary()
	for _, c := range n.certConditions() {
		summary = append(summary, c.Line())
	}
	return summary, nil
}

func checkInitialPolicy(cfg *config.Config) error {
	p := cfg.InitialPolicy()
	if err := waypoint.CheckPolicy(&p); err != nil {
		return fmt.Errorf("policies: %w", err)
	}
	return nil
}

func (n *Node) summary() []string {
	cfg := n.cfg
	names := cfg.Cluster.Names()
	node := fmt.Sprintf("node %s, standalone", cfg.Node)
	if len(names) > 0 {
		node = fmt.Sprintf("node %s of cluster %s (%s)", cfg.Node, cfg.Cluster.ID, strings.Join(names, ", "))
		if n.nodeCerts != nil {
			node += ", with TLS between nodes"
		} else {
			node += ", without TLS between nodes"
		}
	}
	data := "data in " + cfg.Data
	if !cfg.Waypoint {
		node, data = fmt.Sprintf("node %s of network %s, an interior router without replicas", cfg.Node, cfg.Cluster.ID),
			"no messages stored; router state in "+cfg.Data
	}
	if cfg.Edge() {
		node = fmt.Sprintf("node %s of network %s, an edge router", cfg.Node, cfg.Cluster.ID)
	}
	for _, c := range cfg.Connectors {
		node += ", connects to " + c.Address
	}
	for _, l := range cfg.Listeners {
		switch l.Role {
		case config.RoleInterRouter:
			node += ", listens for routers at " + l.Address
		case config.RoleEdge:
			node += ", listens for edge routers at " + l.Address
		}
	}
	clients := "AMQP at " + cfg.AMQP.Listen
	for _, listener := range [][2]string{{cfg.AMQP.TLS.Listen, "with TLS at "}, {cfg.AMQP.WebSocket.Listen, "over WebSocket at "}} {
		if listener[0] != "" {
			clients += ", " + listener[1] + listener[0]
		}
	}
	login := "no login is required: anonymous clients have every permission"
	if cfg.Auth.Required {
		login = "a login is required"
	}
	switch t := cfg.AMQP.TLS; {
	case t.RequiresPassword():
		login += "; AMQP clients need a certificate and a password"
	case t.RequiresCertificate():
		login += "; AMQP clients need a certificate"
	case t.CA != "":
		login += "; client certificates are accepted"
	}
	if settings := cfg.Unprotected(); len(settings) > 0 {
		login += "; INSECURE beyond loopback: " + strings.Join(settings, ", ")
	}
	api := "admin API at " + cfg.Admin.Listen
	if n.adminCerts != nil {
		api += " with TLS"
	}
	if cfg.Metrics.Listen != "" {
		api += ", metrics and health checks at " + cfg.Metrics.Listen
	}
	policies := fmt.Sprintf("policy rules: %d", len(cfg.Policies))
	if len(cfg.Policies) > 0 {
		policies += "; they apply only to a new cluster (see posthouse policy)"
	}
	for _, lowered := range new(cfg.InitialPolicy()).LoweredDefaults() {
		policies += "; " + lowered
	}
	return []string{node, data, clients, login, api, policies}
}
