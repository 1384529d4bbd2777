package node

import (
	"fmt"
	"log/slog"
	"strings"

	"github.com/posthouse/posthouse/cmd/posthouse/config"
	"github.com/posthouse/posthouse/waypoint/meta"
)

// Check finds what Open would refuse a configuration for, as far as that can be known without the node's ports and data. It says in a few lines
// what the configuration means.
func Check(cfg *config.Config) ([]string, error) {
	n := &Node{cfg: cfg, log: slog.New(slog.DiscardHandler)}
	if err := n.secure(); err != nil {
		return nil, err
	}
	if _, err := authentication(cfg); err != nil {
		return nil, err
	}
	p := policy(cfg)
	if err := meta.CheckPolicy(&p); err != nil {
		return nil, fmt.Errorf("policies: %w", err)
	}
	return n.meaning(), nil
}

func (n *Node) meaning() []string {
	cfg := n.cfg
	var names []string
	for _, other := range cfg.Cluster.Nodes {
		names = append(names, other.Name)
	}
	node := fmt.Sprintf("node %s, alone", cfg.Node)
	if len(names) > 0 {
		node = fmt.Sprintf("node %s of cluster %s (%s)", cfg.Node, cfg.Cluster.ID, strings.Join(names, ", "))
		if n.nodeCerts != nil {
			node += ", which speaks TLS with the others"
		} else {
			node += ", which speaks in the clear with the others"
		}
	}
	kept := "data in " + cfg.Data
	if !cfg.Waypoint {
		node, kept = fmt.Sprintf("node %s of network %s, a router alone", cfg.Node, cfg.Cluster.ID), "nothing is kept here but a number in "+cfg.Data
	}
	if cfg.Edge() {
		node = fmt.Sprintf("node %s of network %s, an edge", cfg.Node, cfg.Cluster.ID)
	}
	for _, c := range cfg.Connectors {
		node += ", connects to " + c.Address
	}
	for _, l := range cfg.Listeners {
		switch l.Role {
		case config.RoleInterRouter:
			node += ", listens for other nodes at " + l.Address
		case config.RoleEdge:
			node += ", listens for edges at " + l.Address
		}
	}
	clients := "AMQP at " + cfg.AMQP.Listen
	for _, way := range [][2]string{{cfg.AMQP.TLS.Listen, "with TLS at "}, {cfg.AMQP.WebSocket.Listen, "by WebSocket at "}} {
		if way[0] != "" {
			clients += ", " + way[1] + way[0]
		}
	}
	login := fmt.Sprintf("users with a password: %d", len(cfg.Users))
	if cfg.AMQP.TLS.CA != "" {
		login += "; with a certificate, too"
	}
	if cfg.AMQP.Anonymous {
		login += "; clients that do not log in are let in"
	}
	addresses := fmt.Sprintf("rules for addresses: %d", len(cfg.Policies))
	if len(cfg.Policies) > 0 {
		addresses += "; a new cluster begins with them, one that exists keeps its own (posthouse policy)"
	}
	return []string{
		node, kept, clients, login, "admin API and metrics, without login, at " + cfg.Admin.Listen, addresses,
	}
}
