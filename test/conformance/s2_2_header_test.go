//go:build e2e

package conformance

import (
	"bytes"
	"testing"

	"github.com/posthouse/posthouse/router/amqp"
)

// 2.2: the server echoes a supported header.
func TestS2_2_SupportedHeaderIsEchoed(t *testing.T) {
	for _, h := range [][]byte{header(0, 1, 0, 0), header(3, 1, 0, 0)} {
		t.Run(string(h[:4])+string('0'+rune(h[4])), func(t *testing.T) {
			p := dial(t)
			p.writeBytes(h)
			if foreign() && h[4] == 0 && *userFlag != "" {
				p.wantSomeHeader() // the target may require SASL
				return
			}
			p.wantHeader(h)
		})
	}
}

// 2.2: for an unsupported version, the server sends a supported header and closes the socket.
func TestS2_2_UnsupportedVersion(t *testing.T) {
	for name, h := range map[string][]byte{
		"minor":         header(0, 1, 1, 0),
		"revision":      header(0, 1, 0, 1),
		"major":         header(0, 2, 0, 0),
		"zero":          header(0, 0, 0, 0),
		"highest":       header(0, 255, 255, 255),
		"sasl minor":    header(3, 1, 1, 0),
		"sasl revision": header(3, 1, 0, 1),
		"tls major":     header(2, 2, 0, 0),
	} {
		t.Run(name, func(t *testing.T) { wantHeaderRejected(t, h) })
	}
}

// 2.2: for an unacceptable protocol id, the server sends a supported header and closes the socket.
func TestS2_2_UnknownProtocolID(t *testing.T) {
	for name, id := range map[string]byte{"one": 1, "four": 4, "highest": 255} {
		t.Run(name, func(t *testing.T) { wantHeaderRejected(t, header(id, 1, 0, 0)) })
	}
}

// 2.2: for bytes that are not a header, the server sends a supported header and closes the socket.
func TestS2_2_NoHeader(t *testing.T) {
	for name, b := range map[string]string{
		"http":       "GET / HTTP/1.1\r\n\r\n",
		"zeros":      "\x00\x00\x00\x00\x00\x00\x00\x00",
		"lower case": "amqp\x00\x01\x00\x00",
		"a frame":    string(rawFrame(0, defaultOpen().Append(nil))),
	} {
		t.Run(name, func(t *testing.T) { wantHeaderRejected(t, []byte(b)) })
	}
}

// 2.2: frames after an unsupported header are not processed.
func TestS2_2_FramesAfterUnsupportedHeader(t *testing.T) {
	wantHeaderRejected(t, join(header(0, 1, 1, 0), frameBytes(0, defaultOpen())))
}

// 2.2, 2.4.2: a header may arrive in any number of pieces.
func TestS2_2_HeaderInPieces(t *testing.T) {
	p := dial(t)
	for _, b := range header(3, 1, 0, 0) {
		p.writeBytes([]byte{b})
	}
	p.wantHeader(header(3, 1, 0, 0))
}

// wantHeaderRejected sends bytes and expects a different header followed by the end of the stream. If that is an AMQP
// 1.0 header, the target must accept it on a new connection.
func wantHeaderRejected(t *testing.T, sent []byte) {
	t.Helper()
	p := dial(t)
	p.writeBytes(sent)
	h := p.wantSomeHeader()
	if bytes.Equal(h, sent[:8]) {
		t.Fatalf("2.2: header %q was accepted", h)
	}
	p.wantEOF()
	if foreign() && h[5] != 1 {
		return // another protocol, whose server need not echo the header
	}
	q := dial(t)
	q.writeBytes(h)
	q.wantHeader(h)
}

// wantSomeHeader reads any protocol header.
func (p *peer) wantSomeHeader() []byte {
	p.t.Helper()
	if err := p.fill(8, deadline()); err != nil || !bytes.HasPrefix(p.in, []byte("AMQP")) {
		p.t.Fatalf("2.2: got %x (%v), want a protocol header", p.in, err)
	}
	h := p.in[:8]
	p.in = p.in[8:]
	return h
}

// 2.4.2: a client may pipeline frames behind its header. The server still sends its header before its open (2.2,
// 2.4.1).
func TestS2_4_2_PipelinedFromTheFirstByte(t *testing.T) {
	if foreign() && *userFlag != "" {
		t.Skip("the target requires SASL")
	}
	p := dial(t)
	a := defaultAttach(amqp.RoleReceiver, "link", freshAddress())
	p.writeBytes(header(0, 1, 0, 0), frameBytes(0, defaultOpen()), frameBytes(firstChannel, defaultBegin()),
		frameBytes(firstChannel, a), frameBytes(0, &amqp.Close{}))
	p.maxFrame = defaultMaxFrame
	p.wantHeader(header(0, 1, 0, 0))
	want[*amqp.Open](p)
	for { // responses to the pipelined frames may be overtaken by the close
		f := p.next()
		if c, ok := f.body.(*amqp.Close); ok {
			if c.Error != nil {
				t.Fatalf("2.4.2: pipelined frames caused an error: %v", c.Error)
			}
			break
		}
	}
	p.wantNoMore()
}
