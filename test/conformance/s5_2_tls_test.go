//go:build e2e

package conformance

import (
	"bytes"
	"crypto/tls"
	"testing"

	"github.com/posthouse/posthouse/router/amqp"
)

// 5.2, 2.2: the server either echoes the TLS header and starts TLS, or sends a supported header and closes the socket.
func TestS5_2_TLSHeader(t *testing.T) {
	p := dial(t)
	p.writeBytes(header(2, 1, 0, 0))
	h := p.wantSomeHeader()
	if !bytes.Equal(h, header(2, 1, 0, 0)) {
		p.wantEOF()
		wantHeaderRejected(t, header(2, 1, 0, 0))
		return
	}
	c := tls.Client(p.nc, &tls.Config{InsecureSkipVerify: true}) // the certificate is irrelevant here
	if err := c.Handshake(); err != nil {
		t.Fatalf("5.2: TLS handshake after the header failed: %v", err)
	}
	p.nc = c
	p.writeBytes(header(3, 1, 0, 0))
	p.wantHeader(header(3, 1, 0, 0))
}

// 5.2, 2.2: plaintext frames after the TLS header are never processed.
func TestS5_2_NoPlaintextAfterTLSHeader(t *testing.T) {
	p := dial(t)
	p.writeBytes(header(2, 1, 0, 0), header(0, 1, 0, 0), frameBytes(0, defaultOpen()))
	p.wantSomeHeader()
	_ = p.fill(1<<10, deadline()) // at most a TLS alert
	if bytes.Contains(p.in, []byte("AMQP")) || bytes.Contains(p.in, frameBytes(0, &amqp.Open{})[8:11]) {
		t.Fatalf("5.2: the target continued without TLS: %x", p.in)
	}
}
