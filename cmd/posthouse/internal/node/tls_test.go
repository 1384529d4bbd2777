package node

import (
	"crypto/tls"
	"errors"
	"log/slog"
	"net/http"
	"path/filepath"
	"slices"
	"testing"
	"time"

	"github.com/posthouse/posthouse/cmd/posthouse/certs"
	"github.com/posthouse/posthouse/raft"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// On every router listener, an interior or edge router must present a certificate from the cluster's CA.
func TestRoutersNeedACertificate(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	if _, err := certs.InitCA(dir, "test", time.Hour); err != nil {
		t.Fatal(err)
	}
	secure := func(name string, args ...string) []string {
		if _, err := certs.Issue(dir, certs.Request{Node: name, Hosts: []string{"127.0.0.1"}, Validity: time.Hour}); err != nil {
			t.Fatal(err)
		}
		return append([]string{"--node", name, "--cluster.tls.ca", filepath.Join(dir, "ca.crt"),
			"--cluster.tls.cert",
			filepath.Join(dir, name+".crt"), "--cluster.tls.key", filepath.Join(dir, name+".key")}, args...)
	}
	a := start(t, secure("a", "--listeners", "address=127.0.0.1:0",
		"--listeners",
		"address=127.0.0.1:0,role=edge")...)
	routers, edges := a.interRouterListeners[0].Addr().String(), a.edgeListeners[0].Addr().String()
	a.apply(`routers: [{name: plant, interior: true}, {name: "van-*"}]`, false)
	start(t, secure("plant", "--waypoint=false", "--cluster.members=a", "--connectors", "address="+routers)...)
	start(t, secure("van-1", "--waypoint=false", "--cluster.members=a", "--connectors", "address="+edges+",role=edge")...)
	var network admin.Network
	if a.call(http.MethodGet, admin.PathNetwork, "", &network); len(network.Nodes) != 2 ||
		!slices.Equal(network.Nodes[0].Edges, []string{"van-1"}) {
		t.Errorf("got the nodes %+v, want 2 and the edge van-1", network.Nodes)
	}
	if _, err := certs.Issue(dir, certs.Request{User: "eve", Validity: time.Hour}); err != nil {
		t.Fatal(err)
	}
	secure("van-2")
	for listener, address := range map[string]string{"inter-router": routers, "edge": edges} {
		for name, good := range map[string]bool{"plant": true, "van-2": true, "eve": false} {
			pair, err := tls.LoadX509KeyPair(filepath.Join(dir, name+".crt"), filepath.Join(dir, name+".key"))
			if err != nil {
				t.Fatal(err)
			}
			// With TLS 1.2, the handshake itself fails if the certificate is refused.
			c, err := tls.Dial("tcp", address,
				&tls.Config{Certificates: []tls.Certificate{pair}, InsecureSkipVerify: true, MaxVersion: tls.VersionTLS12})
			if err == nil {
				c.Close()
			}
			if (err == nil) != good {
				t.Errorf("%s at a listener of role %s: %v", name, listener, err)
			}
		}
	}
}

// Members refuse a new node during the TLS handshake. The node must not report that as a fault of its certificate.
func TestUnlistedNodeLearnsThatItIsNotAMember(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	if _, err := certs.InitCA(dir, "test", time.Hour); err != nil {
		t.Fatal(err)
	}
	load := func(name string) *certs.Set {
		issued, err := certs.Issue(dir, certs.Request{Node: name, Validity: time.Hour})
		if err != nil {
			t.Fatal(err)
		}
		set, err := certs.LoadNode(certs.Files{Cert: issued.Cert, Key: issued.Key, CA: filepath.Join(dir, "ca.crt")}, name)
		if err != nil {
			t.Fatal(err)
		}
		return set
	}
	member, err := tls.Listen("tcp", "127.0.0.1:0", load("a").NodeServer(func() []string { return []string{"a", "b", "c"} }))
	if err != nil {
		t.Fatal(err)
	}
	defer member.Close()
	go func() {
		if c, err := member.Accept(); err == nil {
			_ = c.(*tls.Conn).Handshake()
			<-t.Context().Done()
			c.Close()
		}
	}()
	d := &Node{nodeCerts: load("d"), resolver: newResolver(slog.New(slog.DiscardHandler))}
	defer d.resolver.close()
	c, err := d.dialRaft(t.Context(), raft.Peer{Name: "a", Address: member.Addr().String()})
	if err != nil {
		t.Fatal(err)
	}
	defer c.Close()
	if _, err := c.Read(make([]byte, 1)); !errors.Is(err, raft.ErrNotAdded) {
		t.Errorf("got %v, want %v", err, raft.ErrNotAdded)
	}
}
