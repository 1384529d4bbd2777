package actor

import (
	"bytes"
	"encoding/json"
	"fmt"
	"net/http"
	"net/url"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/test/harness/cluster"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// Create creates a durable subscription through the admin API.
func (s *Scenario) Create(n *cluster.Node, name, address string, l model.Limits) admin.Subscription {
	s.T.Helper()
	var out admin.Subscription
	if err := call(n, http.MethodPost, admin.PathSubscriptions, admin.CreateSubscriptionRequest{Name: name, Address: address, Limits: l}, &out); err != nil {
		s.T.Fatalf("create subscription %s at node %s: %v", name, n.Name, err)
	}
	return out
}

// Show returns a subscription from the admin API.
func (s *Scenario) Show(n *cluster.Node, name string) (out admin.Subscription, err error) {
	err = call(n, http.MethodGet, path(name), nil, &out)
	return out, err
}

// MustShow retries Show until it returns the subscription with its statistics.
func (s *Scenario) MustShow(n *cluster.Node, name string) admin.Subscription {
	s.T.Helper()
	var out admin.Subscription
	var err error
	s.Eventually(func() bool {
		out, err = s.Show(n, name)
		return err == nil && out.Error == ""
	}, func() string { return "show " + name + ": " + errorText(err, out) })
	return out
}

func errorText(err error, s admin.Subscription) string {
	if err != nil {
		return err.Error()
	}
	return s.Error
}

// Set changes a subscription's limits.
func (s *Scenario) Set(n *cluster.Node, name string, l model.Limits) admin.Subscription {
	s.T.Helper()
	var out admin.Subscription
	if err := s.TrySet(n, name, l, &out); err != nil {
		s.T.Fatalf("change subscription %s at node %s: %v", name, n.Name, err)
	}
	return out
}

// TrySet is like Set, but returns the error.
func (s *Scenario) TrySet(n *cluster.Node, name string, l model.Limits, out *admin.Subscription) error {
	return call(n, http.MethodPatch, path(name), admin.SetLimitsRequest{Limits: l}, out)
}

// Remove removes a subscription.
func (s *Scenario) Remove(n *cluster.Node, name string) {
	s.T.Helper()
	if err := call(n, http.MethodDelete, path(name), nil, nil); err != nil {
		s.T.Fatalf("remove subscription %s at node %s: %v", name, n.Name, err)
	}
}

// LeaderOf returns the leader of a subscription's shard.
func (s *Scenario) LeaderOf(name string) *cluster.Node {
	s.T.Helper()
	return s.Cluster.Leader(s.MustShow(s.running(), name).Shard, Timeout)
}

// running returns any running node.
func (s *Scenario) running() *cluster.Node {
	for _, n := range s.Cluster.Nodes {
		if n.Running() {
			return n
		}
	}
	s.T.Fatal("no node is running")
	return nil
}

func path(name string) string { return admin.PathSubscriptions + "/" + url.PathEscape(name) }

func call(n *cluster.Node, method, path string, in, out any) error {
	body := &bytes.Buffer{}
	if in != nil {
		if err := json.NewEncoder(body).Encode(in); err != nil {
			return err
		}
	}
	return n.Call(method, path, body, out)
}

// AddressPerShard returns one address for each shard, in shard order.
func (s *Scenario) AddressPerShard(name string, shards int) []string {
	s.T.Helper()
	found := map[uint32]string{}
	for i := 0; len(found) < shards; i++ {
		if i == 100 {
			s.T.Fatalf("found no address for some shards: %v", found)
		}
		address := s.Name(fmt.Sprint(name, i))
		probe := s.Create(s.running(), address+".probe", address, model.Limits{})
		if found[probe.Shard] == "" {
			found[probe.Shard] = address
		}
		s.Remove(s.running(), probe.Name)
	}
	var addresses []string
	for shard := uint32(1); len(addresses) < shards; shard++ {
		addresses = append(addresses, found[shard])
	}
	return addresses
}

// Partitioned reports whether a node has no lease.
func (s *Scenario) Partitioned(n *cluster.Node) bool {
	var out admin.Node
	return n.Get(admin.PathNode, &out) == nil && out.Partitioned
}
