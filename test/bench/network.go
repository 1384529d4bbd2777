package main

import (
	"fmt"
	"slices"
	"time"

	"github.com/posthouse/posthouse/test/harness/cluster"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// routers form a chain that starts at the first node.
var routers = []cluster.Router{{Name: "r1", To: []string{"a"}}, {Name: "r2", To: []string{"r1"}}}

// through measures direct traffic across the given number of nodes.
func through(size, nodes int, settled bool) func(*environment) (result, error) {
	return func(e *environment) (result, error) {
		at := append([]*cluster.Node{e.nodes[0]}, e.routers...)
		from, topic := at[nodes-1], e.newTopic()
		s, err := newSubscriber(at[0].AMQP, topic, "", 5000)
		if err != nil {
			return result{}, err
		}
		defer s.close()
		for deadline := time.Now().Add(10 * time.Second); ; time.Sleep(5 * time.Millisecond) {
			var p admin.NetworkPaths
			if err := from.Get(admin.PathNetworkPaths+"?address="+topic, &p); err == nil && slices.ContainsFunc(p.To, func(x admin.NetworkPath) bool { return len(x.Path) == nodes }) {
				break
			}
			if time.Now().After(deadline) {
				return result{}, fmt.Errorf("node %s has no path to the subscriber", from.Name)
			}
		}
		return publishDirect(e, from.AMQP, topic, size, settled, s)
	}
}
