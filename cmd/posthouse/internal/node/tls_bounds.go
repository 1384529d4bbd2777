package node

import (
	"bytes"
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/asn1"
	"errors"
	"fmt"
	"net"
	"runtime"
	"slices"
)

// Package tls accepts a ClientHello of 64 KiB and a certificate chain of 256 KiB, and decodes both before the peer has proved
// possession of a key. A certificate with many empty names is 75 times as large when decoded, so a single chain could take almost
// 19 MiB, and a few could break the node's memory bound (G7). TLS 1.3 encrypts the chain, so we cannot count the names before
// package tls decodes them. Instead we:
//   - limit the bytes of a handshake (maxHelloBytes, maxTLSBytes), which bounds a decoded chain to about 1.2 MiB;
//   - decode only a few long chains at a time, by making each wait for a turn, which is a slot in a semaphore (pendingChain);
//   - refuse a peer whose spare certificates (sent, but in no verified chain) are large when decoded (checkSpareCertificates).

const (
	// maxHelloBytes bounds a ClientHello. It leaves room for post-quantum key shares and a session ticket.
	maxHelloBytes = 6 << 10
	// maxTicketBytes bounds a session ticket. The ticket contains the client's chain, and the client sends the ticket back in the
	// next ClientHello, which must fit into maxHelloBytes.
	maxTicketBytes = 2 << 10
	// maxTLSBytes bounds what a peer sends until its chain is verified. Four RSA-4096 certificates with 100 names take 9 KiB.
	maxTLSBytes = 16 << 10
	// shortTLSBytes is the size up to which a handshake needs no turn (see pendingChain). It leaves room for a certificate from
	// `posthouse cert issue`.
	shortTLSBytes = 3 << 10
	// maxSpareBytes bounds the decoded size of the certificates that are in no verified chain. An ordinary certificate takes 4 to
	// 10 KiB.
	maxSpareBytes = 48 << 10
	// maxTimestamps bounds the signed certificate timestamps (RFC 6962) that come with a chain.
	maxTimestamps = 16
)

var errLongTLSHandshake = fmt.Errorf("the peer's TLS handshake is larger than %d bytes; use a shorter certificate chain", maxTLSBytes)

// boundHandshakes adds the bounds of this file to server, which must come from package certs, and returns server.
func boundHandshakes(server *tls.Config) *tls.Config {
	configFor := server.GetConfigForClient
	turns := make(chan struct{}, runtime.GOMAXPROCS(0))
	server.GetConfigForClient = func(hello *tls.ClientHelloInfo) (*tls.Config, error) {
		c := unwrapSocket(hello.Conn)
		if c == nil {
			return configFor(hello) // the connection did not come from a pooledListener
		}
		if c.received > maxHelloBytes {
			return nil, fmt.Errorf("the peer's TLS ClientHello is larger than %d bytes; offer fewer extensions", maxHelloBytes)
		}
		config, err := configFor(hello)
		if err != nil {
			return nil, err
		}
		c.chain = &pendingChain{turns: turns, handshake: hello.Context(), open: socketContext(hello.Context(), c)}
		config.VerifyPeerCertificate = checkSpareCertificates
		verify := config.VerifyConnection
		config.VerifyConnection = func(state tls.ConnectionState) error { // also called if the peer has sent no certificate
			c.chain.endTurn()
			c.chain = nil
			if n := len(state.SignedCertificateTimestamps); n > maxTimestamps {
				return fmt.Errorf("the peer's certificate has %d timestamps; send at most %d", n, maxTimestamps)
			}
			if verify == nil {
				return nil
			}
			return verify(state)
		}
		config.WrapSession = func(state tls.ConnectionState, session *tls.SessionState) ([]byte, error) {
			ticket, err := server.EncryptTicket(state, session)
			if len(ticket) > maxTicketBytes {
				// Return an invalid ticket, which only forces a full handshake next time. An error would fail this handshake.
				return []byte{0}, nil
			}
			return ticket, err
		}
		return config, nil
	}
	return server
}

// pendingChain is the state of a handshake in which the peer's certificate chain is not yet verified. A peer can make the
// verification slow, so thousands of decoded chains could be in memory at once. To prevent that, a handshake that has received
// more than shortTLSBytes needs a turn before package tls may process the bytes. A turn is a slot in a semaphore of size
// GOMAXPROCS. A handshake never holds a turn while waiting for the peer.
type pendingChain struct {
	turns     chan struct{}   // the listener's semaphore, with an element for each turn that is held
	handshake context.Context // canceled when the handshake ends
	open      context.Context // like handshake, but also canceled when the socket is closed
	// stopAutoRelease cancels the callback that releases the turn when the handshake ends. It is nil unless a turn is held.
	stopAutoRelease func() bool
}

// takeTurn waits for a turn if the socket has received more than shortTLSBytes.
func (p *pendingChain) takeTurn(received int) error {
	if received <= shortTLSBytes {
		return nil
	}
	select {
	case p.turns <- struct{}{}:
		p.stopAutoRelease = context.AfterFunc(p.handshake, func() { <-p.turns })
		return nil
	case <-p.open.Done():
		return net.ErrClosed
	}
}

func (p *pendingChain) endTurn() {
	if p.stopAutoRelease != nil && p.stopAutoRelease() {
		<-p.turns
	}
	p.stopAutoRelease = nil
}

// readChain is Read for a socket that has a pendingChain.
func (c *socket) readChain(p []byte) (int, error) {
	c.chain.endTurn()
	if c.received >= maxTLSBytes {
		return 0, errLongTLSHandshake
	}
	n, err := c.read(p[:min(len(p), maxTLSBytes-c.received)])
	if err == nil {
		err = c.chain.takeTurn(c.received)
	}
	if err != nil {
		return 0, err // return no bytes, because package tls would decode them despite the error
	}
	return n, nil
}

// Write implements net.Conn. A handshake releases its turn before writing, because a peer that does not read could otherwise
// block the write and keep the turn.
func (c *socket) Write(p []byte) (int, error) {
	if c.chain == nil {
		return c.TCPConn.Write(p)
	}
	hadTurn := c.chain.stopAutoRelease != nil
	c.chain.endTurn()
	n, err := c.TCPConn.Write(p)
	if err == nil && !hadTurn {
		// Normally Read takes the turn. But a TLS 1.2 peer may send its chain together with the ClientHello. After writing the
		// response, package tls would decode that buffered chain without calling Read again, so take the turn here.
		err = c.chain.takeTurn(c.received)
	}
	return n, err
}

// checkSpareCertificates is a tls.Config.VerifyPeerCertificate. It bounds the decoded size of the spare certificates, which the
// peer has sent but which are in no verified chain. Anyone can append such certificates, and they stay in memory, decoded, until
// the connection closes. We cannot refuse all spare certificates, because many clients send a spare root or intermediate.
//
// VerifyConnection would be too late for this check. TLS 1.2 calls VerifyConnection only after the peer's next message, which an
// attacker does not send.
func checkSpareCertificates(sent [][]byte, verified [][]*x509.Certificate) error {
	verifiedCerts := slices.Concat(verified...)
	size := 0
	for _, der := range sent {
		if !slices.ContainsFunc(verifiedCerts, func(c *x509.Certificate) bool { return bytes.Equal(c.Raw, der) }) {
			size += decodedSize(der)
		}
	}
	if size > maxSpareBytes {
		return errors.New("the peer has sent too many certificates or names that are not part of its chain; remove the spare certificates")
	}
	return nil
}

// decodedSize estimates the bytes that package x509 needs for a sequence of DER values, beyond the encoded bytes.
func decodedSize(der []byte) (size int) {
	const (
		bytesPerValue   = 48  // a slice header or an interface, in a slice with spare capacity
		bytesPerURI     = 160 // a url.URL
		bytesPerOIDByte = 16  // an int, with spare capacity
		uriTag          = 6   // the tag of a URI in a GeneralName (RFC 5280, section 4.2.1.6)
	)
	for len(der) > 0 {
		var value asn1.RawValue
		rest, err := asn1.Unmarshal(der, &value)
		if err != nil {
			break // not DER, but opaque bytes such as a key identifier
		}
		size += bytesPerValue
		switch {
		case value.IsCompound || value.Tag == asn1.TagOctetString: // an extension wraps its values in an octet string
			size += decodedSize(value.Bytes)
		case value.Class == asn1.ClassContextSpecific && value.Tag == uriTag:
			size += bytesPerURI
		case value.Tag == asn1.TagOID:
			size += bytesPerOIDByte * len(value.Bytes)
		}
		der = rest
	}
	return size
}
