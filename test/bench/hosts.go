package main

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/posthouse/posthouse/cmd/posthouse/bench"
	"github.com/posthouse/posthouse/cmd/posthouse/certs"
	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/endpoint/endpointtest"
	"github.com/posthouse/posthouse/test/harness/cluster"
	"github.com/posthouse/posthouse/test/harness/testenv"
)

const (
	// A compute host has one RPC server in nova-compute, and twelve in Neutron's Open vSwitch agent.
	serversPerHost = 13
	fleetPassword  = "the fleet's password"
	fleetMemory    = "memory: 4GiB\n" // all other bounds have their defaults

	// failoverTime is how long G8 allows service to pause after a node has died.
	failoverTime = 3 * time.Second
)

// hosts starts the RPC servers of an OpenStack cloud, each with a TLS connection and the driver's seven links. It then kills
// them all and one node, and starts them again while their old fanout subscriptions remain. It fails if a server is refused,
// except for lack of a quorum within failoverTime of the kill, or if a node has used more than o.bound MiB.
func hosts(t testing.TB, o options) error {
	c, trust, err := startCloud(t)
	if err != nil {
		return err
	}
	servers := make([]*subscriber, o.hosts*serversPerHost)
	defer abortAll(servers)
	var failoverEnd time.Time
	startAll := func(what string, nodes []*cluster.Node) error {
		start, cpu := time.Now(), cpuTime(nodes)
		err := concurrently(len(servers), func(i int) (err error) {
			for {
				servers[i], err = startServer(nodes[i%len(nodes)], trust, i/serversPerHost, i%serversPerHost)
				// A node's lease can expire while meta elects a new leader. The node then refuses the link to $quorum, and the
				// driver tries again.
				isFailingOver := lacksQuorum(err) && time.Now().Before(failoverEnd)
				if !isFailingOver {
					return err
				}
				time.Sleep(100 * time.Millisecond)
			}
		})
		if err != nil {
			return fmt.Errorf("%s: %w", what, err)
		}
		fmt.Printf("%s: %d hosts in %v, with %v of the nodes' CPU\n", what, o.hosts, bench.Short(time.Since(start)), cpuTime(nodes)-cpu)
		return checkPeaks(nodes, o.bound)
	}
	if err := startAll("first start", c.Nodes); err != nil {
		return err
	}
	const metaGroup = 0
	down := c.Leader(metaGroup, time.Minute)
	down.Kill()
	failoverEnd = time.Now().Add(failoverTime)
	abortAll(servers)
	return startAll("restart with one node down", c.Others(down))
}

// lacksQuorum reports whether err is a node's refusal of a link to $quorum because the node cannot reach a quorum.
func lacksQuorum(err error) bool {
	refusal, ok := errors.AsType[*amqp.Error](err)
	return ok && refusal.Info["reason"] == "no-quorum"
}

// startCloud starts three nodes with TLS, the users nova and neutron, and the policy for OpenStack.
func startCloud(t testing.TB) (*cluster.Cluster, *tls.Config, error) {
	dir := t.TempDir()
	if _, err := certs.InitCA(dir, "bench", 2*cluster.CertificateValidity); err != nil {
		return nil, nil, err
	}
	ca, err := os.ReadFile(filepath.Join(dir, "ca.crt"))
	if err != nil {
		return nil, nil, err
	}
	trust := &tls.Config{RootCAs: x509.NewCertPool()}
	trust.RootCAs.AppendCertsFromPEM(ca)
	policy, err := os.ReadFile(filepath.Join(testenv.Root(), "deploy/policy/openstack.yaml"))
	if err != nil {
		return nil, nil, err
	}
	return cluster.Start(t, cluster.Options{
		OnDisk: true, CA: dir, AMQPS: true, Config: fleetMemory + string(policy),
		Users: map[string]string{"nova": fleetPassword, "neutron": fleetPassword},
	}), trust, nil
}

// startServer connects one of a host's RPC servers.
func startServer(n *cluster.Node, trust *tls.Config, host, server int) (*subscriber, error) {
	user, topic := "neutron", fmt.Sprint("neutron-vo-SecurityGroup-1.", server)
	if server == 0 {
		user, topic = "nova", "compute"
	}
	process := fmt.Sprintf("%032d", containers.Add(1))
	ctx, cancel := context.WithTimeout(context.Background(), attachTimeout)
	defer cancel()
	socket, err := (&tls.Dialer{Config: trust}).DialContext(ctx, "tcp", n.AMQPS)
	if err != nil {
		return nil, err
	}
	login := &endpoint.Credentials{User: user, Password: fleetPassword}
	client, err := endpointtest.New(ctx, socket, endpoint.Config{ContainerID: process, SASL: login})
	if err != nil {
		return nil, err
	}
	s := &subscriber{Client: client}
	return s, s.attachLinks(ctx, 10, serverLinks(user, topic, fmt.Sprintf("compute%04d", host), process))
}

// serverLinks returns the links that the driver attaches for an RPC server.
func serverLinks(exchange, topic, host, process string) []amqp.Attach {
	const rpc = "openstack.org/om/rpc/"
	fanout := subscription(rpc+"fanout/_/"+topic, "")
	fanout.Properties = map[amqp.Symbol]any{
		"posthouse:subscription": "fanout@" + host + "/" + process, "posthouse:on-close": "remove",
		"posthouse:expires-after": "1800s", "posthouse:overflow": "drop-oldest",
	}
	target := exchange + "/" + topic
	return []amqp.Attach{
		subscription("$quorum", ""),
		subscription(rpc+"unicast/"+target+"/"+host, ""),
		subscription(rpc+"anycast/"+target, ""),
		subscription(rpc+"multicast/"+target, ""),
		subscription(rpc+"queue/_/"+target+"."+host, ""),
		subscription(rpc+"queue/_/"+target, ""),
		fanout,
	}
}

// abortAll drops the connections of the clients that are not nil.
func abortAll(clients []*subscriber) {
	for _, s := range clients {
		if s != nil && s.Client != nil {
			s.Conn.Abort()
		}
	}
}

// cpuTime returns the CPU time that the nodes' current processes have used.
func cpuTime(nodes []*cluster.Node) (sum time.Duration) {
	for _, n := range nodes {
		sum += n.CPUTime()
	}
	return sum
}

// checkPeaks prints the most memory that any of the nodes has had. It returns an error above bound MiB, unless that is 0.
func checkPeaks(nodes []*cluster.Node, bound float64) error {
	var peak int64
	for _, n := range nodes {
		peak = max(peak, n.PeakRSS()>>20)
	}
	fmt.Printf("peak RSS of a node: %d MiB\n", peak)
	if bound > 0 && float64(peak) > bound {
		return fmt.Errorf("a node has used %d MiB, more than %.0f", peak, bound)
	}
	return nil
}
