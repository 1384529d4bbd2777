package node

import (
	"bytes"
	"context"
	"crypto/ed25519"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/asn1"
	"encoding/pem"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"os"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/posthouse/posthouse/cmd/posthouse/certs"
	"github.com/posthouse/posthouse/test/harness/testenv"
)

// tlsPort is a client port that only performs TLS handshakes. It has no node behind it.
type tlsPort struct {
	*certNode
	listener net.Listener
}

func newTLSPort(t *testing.T) *tlsPort {
	n := &certNode{testNode: &testNode{t: t}, dir: t.TempDir()}
	n.check(certs.InitCA(n.dir, "test", time.Hour))
	n.check(certs.Issue(n.dir, certs.Request{Node: "a", Validity: time.Hour}))
	n.check(certs.Issue(n.dir, certs.Request{User: "alice", Validity: time.Hour}))
	p := &tlsPort{certNode: n}
	p.listen("ca.crt")
	return p
}

// listen opens a new listener, which trusts the clients of the CA in the named file.
func (p *tlsPort) listen(ca string) {
	set, err := certs.Load(certs.Files{Cert: p.file("a.crt"), Key: p.file("a.key"), CA: p.file(ca)})
	p.check(nil, err)
	tcp, err := net.Listen("tcp", "127.0.0.1:0")
	p.check(nil, err)
	p.t.Cleanup(func() { tcp.Close() })
	pools := newSocketPools(descriptorBudget{clientHandshakes: 100, clients: 100}, slog.New(slog.DiscardHandler))
	pooled := pooledListener{Listener: tcp, pools: pools, pool: &pools.clientHandshakes}
	p.listener = tls.NewListener(pooled, boundHandshakes(set.Server()))
}

// connect returns the server's end of a connection, after the client has received its ticket and sent a large message.
func (p *tlsPort) connect(config *tls.Config) (*tls.Conn, error) {
	done := make(chan struct{})
	go func() {
		defer close(done)
		if c, err := tls.Dial("tcp", p.listener.Addr().String(), config); err == nil {
			defer c.Close()
			_, _ = c.Read(make([]byte, 1))
			for range 20 {
				_, _ = c.Write(make([]byte, maxTLSBytes/16))
			}
		}
	}()
	defer func() { <-done }()
	c, err := p.listener.Accept()
	p.check(nil, err)
	defer c.Close()
	if _, err := c.Write([]byte{0}); err != nil {
		return nil, err
	}
	_, err = io.Copy(io.Discard, c)
	return c.(*tls.Conn), err
}

// sign returns a certificate and its key. Without a parent, the certificate is self-signed.
func (p *tlsPort) sign(template *x509.Certificate, parent *tls.Certificate) tls.Certificate {
	public, key, err := ed25519.GenerateKey(nil)
	p.check(nil, err)
	template.NotAfter = time.Now().Add(time.Hour)
	if parent == nil {
		parent = &tls.Certificate{Leaf: template, PrivateKey: key}
	}
	der, err := x509.CreateCertificate(rand.Reader, template, parent.Leaf, public, parent.PrivateKey)
	p.check(nil, err)
	return tls.Certificate{Certificate: append([][]byte{der}, parent.Certificate...), PrivateKey: key, Leaf: template}
}

// padded returns alice's settings, with a further certificate that has size bytes of empty URIs as its names.
func (p *tlsPort) padded(size int) *tls.Config {
	names, err := asn1.Marshal(asn1.RawValue{Tag: asn1.TagSequence, IsCompound: true, Bytes: bytes.Repeat([]byte{0x86, 0}, size/2)})
	p.check(nil, err)
	padding := p.sign(&x509.Certificate{ExtraExtensions: []pkix.Extension{{Id: asn1.ObjectIdentifier{2, 5, 29, 17}, Value: names}}}, nil)
	config := p.as("alice")
	config.Certificates[0].Certificate = append(config.Certificates[0].Certificate, padding.Certificate...)
	return config
}

func TestG07TLSHandshakeMemory(t *testing.T) {
	p := newTLSPort(t)
	offering := func(protocols int) *tls.Config {
		config := p.as("alice")
		config.NextProtos = slices.Repeat([]string{"a"}, protocols)
		return config
	}
	timestamps := p.as("alice")
	timestamps.Certificates[0].SignedCertificateTimestamps = slices.Repeat([][]byte{{0}}, 4000)
	p.check(p.connect(p.as("alice"))) // so that one-time initialization is not measured

	for _, x := range []struct {
		name    string
		config  *tls.Config
		refusal string
	}{
		{"one certificate", p.as("alice"), ""},
		{"the largest spare certificate", p.padded(400), ""},
		{"the largest chain", p.padded(maxTLSBytes - 3<<10), "remove the spare certificates"},
		{"a longer chain", p.padded(60 << 10), "shorter certificate chain"},
		{"the largest hello", offering((maxHelloBytes - 2<<10) / 2), ""},
		{"a longer hello", offering(30_000), "ClientHello is larger"},
		{"timestamps", timestamps, "4000 timestamps"},
	} {
		for _, version := range []uint16{tls.VersionTLS12, tls.VersionTLS13} {
			if x.config == timestamps && version == tls.VersionTLS12 {
				continue // only TLS 1.3 lets a client send them
			}
			x.config.MaxVersion = version
			x.config.ClientSessionCache = nil
			testenv.LimitMemory(t, x.name+", "+tls.VersionName(version), 8<<20, 128<<10, func() any {
				c, err := p.connect(x.config)
				if (err == nil) != (x.refusal == "") || !strings.Contains(fmt.Sprint(err), x.refusal) {
					t.Errorf("%s: got the error %v, want %q", x.name, err, x.refusal)
				}
				return c
			})
		}
	}
}

// The client connects twice, because a ticket with its whole chain would make the second ClientHello too large.
func TestLongCertificateChainIsAccepted(t *testing.T) {
	p := newTLSPort(t)
	// Generating RSA-4096 keys takes seconds, so an extension stands in for the size of a key and a signature.
	rsaSize := []pkix.Extension{{Id: asn1.ObjectIdentifier{1, 2, 3}, Value: make([]byte, 1400)}}
	authority := func(name string) *x509.Certificate {
		return &x509.Certificate{Subject: pkix.Name{CommonName: name}, ExtraExtensions: rsaSize, IsCA: true, BasicConstraintsValid: true}
	}
	root := p.sign(authority("root"), nil)
	regional := p.sign(authority("regional"), &root)
	chain := p.sign(authority("issuing"), &regional)
	p.check(nil, os.WriteFile(p.file("root.crt"), pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: root.Certificate[0]}), 0o600))
	p.listen("root.crt")
	leaf := &x509.Certificate{Subject: pkix.Name{CommonName: "alice"}, ExtraExtensions: rsaSize}
	for i := range 100 {
		leaf.DNSNames = append(leaf.DNSNames, fmt.Sprintf("billing-%d.payments.svc.cluster.local", i))
	}
	for _, version := range []uint16{tls.VersionTLS12, tls.VersionTLS13} {
		config := p.as("")
		config.Certificates = []tls.Certificate{p.sign(leaf, &chain)}
		config.MaxVersion = version
		_, firstErr := p.connect(config)
		c, err := p.connect(config)
		p.check(nil, errors.Join(firstErr, err))
		if got := c.ConnectionState().PeerCertificates[0].DNSNames; !slices.Equal(got, leaf.DNSNames) {
			t.Errorf("%s: the server sees the names %q", tls.VersionName(version), got)
		}
	}
}

func TestG07EveryTLSListenerBoundsItsHandshakes(t *testing.T) {
	t.Parallel()
	p := newTLSPort(t)
	args := []string{"--node", "a", "--amqp.tls.listen", "127.0.0.1:0", "--amqp.websocket.listen", "127.0.0.1:0", "--amqp.drain", "0s",
		"--listeners", "address=127.0.0.1:0", "--listeners", "address=127.0.0.1:0,role=edge", "--cluster.tls.ca", p.file("ca.crt")}
	for _, section := range []string{"amqp", "admin", "cluster"} {
		args = append(args, "--"+section+".tls.cert", p.file("a.crt"), "--"+section+".tls.key", p.file("a.key"))
	}
	n := startUnready(t, args...)
	for name, listener := range map[string]net.Listener{"client": n.tlsListener, "WebSocket": n.webListener, "admin": n.adminListener,
		"inter-router": n.interRouterListeners[0].Listener, "edge": n.edgeListeners[0]} {
		for protocols, wantAccepted := range map[int]bool{0: true, maxHelloBytes: false} {
			config := p.as("a")
			config.NextProtos = slices.Repeat([]string{"a"}, protocols)
			c, err := tls.Dial("tcp", listener.Addr().String(), config)
			if err == nil {
				c.Close()
			}
			if (err == nil) != wantAccepted {
				t.Errorf("%s listener, a hello with %d protocols: got %v", name, protocols, err)
			}
		}
	}
}

func TestG07LongChainsTakeTurns(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		turns := make(chan struct{}, 1)
		begin := func() (chain *pendingChain, fail, evict func()) {
			handshake, fail := context.WithCancel(t.Context())
			open, evict := context.WithCancel(handshake)
			return &pendingChain{turns: turns, handshake: handshake, open: open}, fail, evict
		}
		results := make(chan error, 1)
		receive := func(chain *pendingChain, size int) { go func() { results <- chain.takeTurn(size) }() }
		expect := func(event, want string) {
			t.Helper()
			synctest.Wait()
			got := "waits"
			if len(results) > 0 {
				got = fmt.Sprint(<-results)
			}
			if got != want {
				t.Fatalf("%s: got %s, want %s", event, got, want)
			}
		}
		const proceeds = "<nil>"
		first, failFirst, evictFirst := begin()
		second, _, _ := begin()
		third, _, evictThird := begin()
		receive(first, maxTLSBytes)
		expect("the first long chain", proceeds)
		receive(second, shortTLSBytes)
		expect("a short chain", proceeds)
		receive(second, maxTLSBytes)
		evictFirst()
		expect("while the chain of a closed socket is being verified", "waits")
		failFirst()
		expect("after the first handshake has failed", proceeds)
		first.endTurn() // it has no turn any more
		receive(third, maxTLSBytes)
		expect("the third long chain", "waits")
		evictThird()
		expect("after its socket was closed", net.ErrClosed.Error())
		second.endTurn()
		if len(turns) > 0 {
			t.Error("a turn was not returned")
		}
	})
}
