package node

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"maps"
	"net"
	"slices"
	"strings"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/posthouse/posthouse/cmd/posthouse/certs"
	"github.com/posthouse/posthouse/raft"
	"github.com/posthouse/posthouse/router"
	"github.com/posthouse/posthouse/router/common/auth"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// certPollInterval is how often certificate files are checked for changes.
const certPollInterval = 2 * time.Second

// setUpTLS loads the certificates and wraps the listeners that speak TLS from the first byte.
func (n *Node) setUpTLS() (err error) {
	cfg := n.cfg
	if t := cfg.AMQP.TLS; t.Enabled() {
		if n.clientCerts, err = certs.Load(certs.Files(t.TLS), t.SNI...); err != nil {
			return fmt.Errorf("amqp.tls: %w", err)
		}
	}
	if file := cfg.AMQP.TLS.CRL; file != "" {
		if n.clientCRLs, err = certs.LoadCRLFile(file, n.clientCerts); err != nil {
			return fmt.Errorf("amqp.tls.client-crl: %w", err)
		}
	}
	if n.tlsListener != nil {
		n.tlsListener = tls.NewListener(n.tlsListener, n.clientTLS())
	}
	if n.webListener != nil && n.clientCerts != nil {
		n.webListener = tls.NewListener(n.webListener, n.clientTLS())
	}
	if t := cfg.Admin.TLS; t.Enabled() {
		if n.adminCerts, err = certs.Load(certs.Files(t)); err != nil {
			return fmt.Errorf("admin.tls: %w", err)
		}
		n.adminListener = tls.NewListener(n.adminListener, boundHandshakes(n.adminCerts.Server()))
	}
	if err := n.loadNodeCerts(); err != nil {
		return err
	}
	n.certGroup = certs.NewGroup(n.log.With("part", "tls"), n.nodeCerts, n.clientCerts, n.adminCerts)
	if n.nodeCerts == nil {
		return nil
	}
	if n.raftListener != nil {
		n.raftListener = abruptListener{n.raftListener, boundHandshakes(n.nodeCerts.NodeServer(n.members.raftCertificates))}
	}
	server := boundHandshakes(n.nodeCerts.NodeServer(anyNode))
	if n.routerListener != nil {
		n.routerListener = tls.NewListener(n.routerListener, server)
	}
	for i, l := range n.interRouterListeners {
		n.interRouterListeners[i].Listener = tls.NewListener(l.Listener, server)
	}
	for i, l := range n.edgeListeners {
		n.edgeListeners[i] = tls.NewListener(l, server)
	}
	return nil
}

func (n *Node) loadNodeCerts() (err error) {
	if t := n.cfg.Cluster.TLS; t.Enabled() {
		if n.nodeCerts, err = certs.LoadNode(certs.Files(t), n.cfg.Node); err != nil {
			return fmt.Errorf("cluster.tls: %w", err)
		}
	}
	return nil
}

// anyNode returns a wildcard that accepts every node's certificate. That is safe on the router ports, because after the TLS
// handshake the router checks the name that the peer claims, and that the peer is a member or has a grant. A grant (auth.Grant)
// holds the permissions of a router that is not a cluster member.
func anyNode() []string { return []string{"*"} }

// secureTunnel implements router.Config.SecureTunnel.
func (n *Node) secureTunnel(nc net.Conn, name string, dialed bool) net.Conn {
	switch {
	case n.nodeCerts == nil:
		return nc
	case dialed:
		return tls.Client(nc, n.nodeCerts.NodeClient(name))
	}
	return tls.Server(nc, n.nodeCerts.NodeServer(anyNode))
}

// certificateUser implements router.Config.CertificateUser: it returns the user that a client certificate logs in as. It refuses
// a node's certificate. A router could otherwise log in as a user that has the router's name, and get permissions beyond the
// router's grant.
func (n *Node) certificateUser(chains [][]*x509.Certificate) (string, error) {
	c := chains[0][0]
	if n.nodeCerts != nil && n.nodeCerts.IsNode(chains) {
		return "", fmt.Errorf("the certificate of %q is a node's, because it has a DNS name and is valid for servers; "+
			"issue one that is valid only for clients, as `posthouse cert issue --user` does", c.Subject.CommonName)
	}
	return certs.User(c)
}

// certSets returns the certificates in use, keyed by the section of the configuration that sets them.
func (n *Node) certSets() map[string]*certs.Set {
	sets := map[string]*certs.Set{"amqp": n.clientCerts, "admin": n.adminCerts, "cluster": n.nodeCerts}
	maps.DeleteFunc(sets, func(_ string, set *certs.Set) bool { return set == nil })
	return sets
}

// certConditions describes the certificates in use that have expired or soon will, and the CRLs that are stale.
func (n *Node) certConditions() (conditions []admin.Condition) {
	now := time.Now()
	expiring, sections := map[string]*x509.Certificate{}, map[string][]string{} // by signature, because one file often serves all sections
	isCA := map[string]bool{}
	for section, set := range n.certSets() {
		if c := set.Expiring(now); c != nil {
			key := string(c.Signature)
			expiring[key], sections[key] = c, append(sections[key], section+".tls")
			isCA[key] = isCA[key] || !set.IsLeaf(c)
		}
	}
	for _, key := range slices.Sorted(maps.Keys(expiring)) {
		c := expiring[key]
		slices.Sort(sections[key])
		subject := fmt.Sprintf("the certificate of node %s (%s)", n.cfg.Node, strings.Join(sections[key], ", "))
		if isCA[key] {
			subject = fmt.Sprintf("the CA %q of %s", c.Subject, subject)
		}
		expiry := c.NotAfter.UTC().Format(time.RFC3339)
		condition := admin.CertificateExpiring.Newf("%s expires at %s", subject, expiry)
		if now.After(c.NotAfter) {
			condition = admin.CertificateExpired.Newf("%s expired at %s, so new connections fail", subject, expiry)
		}
		if isCA[key] {
			condition = condition.WithRemedy("replace the CA and the certificates that it has signed; the files are reloaded without a restart")
		}
		conditions = append(conditions, condition)
	}
	if n.clientCRLs != nil {
		for _, expired := range n.clientCRLs.Expired(time.Now()) {
			conditions = append(conditions, admin.CRLStale.Newf("%s, so node %s misses later revocations", expired, n.cfg.Node))
		}
		if err := n.clientCRLs.Refusal(); err != nil {
			conditions = append(conditions, admin.CRLStale.Newf("node %s has refused its CRL file, and uses the previous lists: %v", n.cfg.Node, err))
		}
	}
	return admin.AboutNode(n.cfg.Node, conditions...)
}

// ReloadCertificates reads all certificate, key, CA and CRL files again and logs the result. An established connection is not
// affected, unless a CRL revokes the connection's certificate.
func (n *Node) ReloadCertificates() {
	if len(n.certSets()) == 0 {
		n.log.Info("no certificates to reload: TLS is not configured")
		return
	}
	n.certGroup.Reload()
}

// clientTLS returns the TLS configuration for AMQP clients, or nil if amqp.tls is not enabled.
func (n *Node) clientTLS() *tls.Config {
	if n.clientCerts == nil {
		return nil
	}
	if n.cfg.AMQP.TLS.RequiresCertificate() {
		return boundHandshakes(n.clientCerts.MutualServer())
	}
	return boundHandshakes(n.clientCerts.Server())
}

// dialNode connects to another node's router port.
func (n *Node) dialNode(ctx context.Context, p router.Peer) (net.Conn, error) {
	name := p.Name
	if name == "" { // A connector has only an address, so the peer's certificate must match the host in that address.
		name, _, _ = net.SplitHostPort(p.Address)
	}
	return n.dial(ctx, name, p.Address)
}

// dialRaft connects to another node's Raft port.
func (n *Node) dialRaft(ctx context.Context, to raft.Peer) (net.Conn, error) {
	c, err := n.dial(ctx, to.Name, to.Address)
	if t, ok := c.(*tls.Conn); ok {
		return dialedRaftConn{abruptConn{t}}, nil
	}
	return c, err
}

// alertBadCertificate is the TLS alert bad_certificate (RFC 8446, section 6.2).
const alertBadCertificate = tls.AlertError(42)

// dialedRaftConn is an outgoing Raft connection whose Read returns raft.ErrNotAdded if the dialed member has refused the name in
// this node's certificate. The check is in Read because in TLS 1.3 the dialer learns of the refusal only at the first read.
type dialedRaftConn struct{ abruptConn }

func (c dialedRaftConn) Read(b []byte) (int, error) {
	n, err := c.abruptConn.Read(b)
	// A member sends this alert if the certificate's name is not in the member's raftCertificates. An unknown CA and an expired
	// certificate cause different alerts. Package tls does not export the type of a received alert, so we can only compare the
	// text.
	if op, ok := errors.AsType[*net.OpError](err); ok && op.Err.Error() == alertBadCertificate.Error() {
		return n, raft.ErrNotAdded
	}
	return n, err
}

// verifyRaftPeer implements raft.Config.VerifyName. With TLS, it checks that the certificate of the connecting node is valid for
// the name that the node claims, and that this name may connect (membership.raftNames).
func (n *Node) verifyRaftPeer(nc net.Conn, name string) error {
	c, secure := nc.(abruptConn)
	if !secure {
		return nil
	}
	names := c.ConnectionState().PeerCertificates[0].DNSNames // the listener requires a certificate
	if slices.Contains(names, name) {
		if !slices.Contains(n.members.raftNames(), name) {
			return fmt.Errorf("%.100q is %w", name, raft.ErrUnlisted)
		}
		return nil
	}
	err := fmt.Errorf("the certificate is valid for %q, not %.100q", strings.Join(names, ", "), name)
	n.guard.LoginFailed(auth.Actor{Via: auth.ViaRouter, Router: name, Remote: nc.RemoteAddr().String()}, err)
	return err
}

// dial connects to address. With cluster.tls, the peer's certificate must be valid for name.
func (n *Node) dial(ctx context.Context, name, address string) (net.Conn, error) {
	dial := n.host.Dial
	if dial == nil {
		dial = n.resolver.dial
	}
	c, err := dial(ctx, address)
	if err != nil || n.nodeCerts == nil {
		return c, err
	}
	t := tls.Client(c, n.nodeCerts.NodeClient(name))
	if err := t.HandshakeContext(ctx); err != nil {
		c.Close()
		return nil, err
	}
	return t, nil
}

// abruptConn is a TLS connection whose Close does not send the close_notify alert, because that write could block on a peer that
// is not reading. Close must not block, since a Raft group closes its connections when the disk hangs. The alert only guards
// against truncation, which Raft's framing already detects.
type abruptConn struct{ *tls.Conn }

func (a abruptConn) Close() error { return a.NetConn().Close() }

type abruptListener struct {
	net.Listener
	config *tls.Config
}

func (l abruptListener) Accept() (net.Conn, error) {
	c, err := l.Listener.Accept()
	if err != nil {
		return nil, err
	}
	return abruptConn{tls.Server(c, l.config)}, nil
}

// certExpiry is a prometheus.Collector for the expiry of the certificates in use. Without TLS it exports nothing.
type certExpiry struct{ n *Node }

var certExpiryDesc = prometheus.NewDesc("posthouse_tls_certificate_expiry_seconds",
	"Earliest expiry of the certificate in use and its CAs, in seconds since the Unix epoch.", []string{"use"}, nil)

var certWarningDesc = prometheus.NewDesc("posthouse_tls_certificate_warning_seconds",
	"Start of the warning about that expiry, in seconds since the Unix epoch.", []string{"use"}, nil)

// Describe implements prometheus.Collector.
func (c certExpiry) Describe(ch chan<- *prometheus.Desc) {
	ch <- certExpiryDesc
	ch <- certWarningDesc
}

// Collect implements prometheus.Collector.
func (c certExpiry) Collect(ch chan<- prometheus.Metric) {
	for use, set := range c.n.certSets() {
		expiry, warning := set.Expires()
		ch <- prometheus.MustNewConstMetric(certExpiryDesc, prometheus.GaugeValue, float64(expiry.Unix()), use)
		ch <- prometheus.MustNewConstMetric(certWarningDesc, prometheus.GaugeValue, float64(warning.Unix()), use)
	}
}
