//go:build e2e

package conformance

import (
	"slices"
	"testing"

	"github.com/posthouse/posthouse/router/amqp"
)

// 5.3.2: the server advertises its mechanisms, and admits a client with valid credentials.
func TestS5_3_2_Plain(t *testing.T) {
	user, password := credentials(t)
	p := dial(t)
	if m := p.mechanisms(); !slices.Contains(m, "PLAIN") {
		t.Skipf("the target offers %v", m)
	}
	p.writeBytes(saslFrame(plain(user, password)))
	p.wantOutcome(amqp.SASLOK)
	p.finishAfterSASL()
}

// finishAfterSASL checks that the connection works after the SASL layer, and closes it.
func (p *peer) finishAfterSASL() {
	p.t.Helper()
	p.writeBytes(header(0, 1, 0, 0))
	p.wantHeader(header(0, 1, 0, 0))
	p.write(0, defaultOpen())
	p.maxFrame = defaultMaxFrame
	want[*amqp.Open](p)
	p.alive(firstChannel)
	p.close()
}

func TestS5_3_2_Anonymous(t *testing.T) {
	p := dial(t)
	if m := p.mechanisms(); !slices.Contains(m, "ANONYMOUS") {
		unsupported(t, "the mechanism ANONYMOUS, only %v", m)
	}
	p.writeBytes(saslFrame(composite(0x41, sym8("ANONYMOUS"))))
	p.wantOutcome(amqp.SASLOK)
	p.finishAfterSASL()
}

// 5.3, 2.4.2: the client may pipeline the whole handshake.
func TestS5_3_2_Pipelined(t *testing.T) {
	user, password := credentials(t)
	p := dial(t)
	p.writeBytes(header(3, 1, 0, 0), saslFrame(plain(user, password)), header(0, 1, 0, 0), frameBytes(0, defaultOpen()))
	p.wantHeader(header(3, 1, 0, 0))
	p.nextSASL()
	p.wantOutcome(amqp.SASLOK)
	p.wantHeader(header(0, 1, 0, 0))
	p.maxFrame = defaultMaxFrame
	want[*amqp.Open](p)
	p.close()
}

// 5.3.1, 1.2: the target accepts every encoding of sasl-init, and ignores the channel bytes and extended header.
func TestS5_3_3_2_EncodingsOfInit(t *testing.T) {
	user, password := credentials(t)
	response := "\x00" + user + "\x00" + password
	for name, b := range map[string][]byte{
		"wide":                saslFrame(described(ulong8(0x41), list32(sym32("PLAIN"), bin32(response)))),
		"symbolic descriptor": saslFrame(described(sym8("amqp:sasl-init:list"), list8(sym8("PLAIN"), bin8(response)))),
		"with hostname":       saslFrame(composite(0x41, sym8("PLAIN"), bin8(response), str8("localhost"))),
		"nulls to the end":    saslFrame(composite(0x41, sym8("PLAIN"), bin8(response), null)),
		"bytes 6 and 7":       frameOf(1, 0x1234, nil, plain(user, password)),
		"extended header":     frameOf(1, 0, []byte("\x53\x41\x00\x45ignored!"), plain(user, password)),
	} {
		t.Run(name, func(t *testing.T) {
			p := dial(t)
			p.mechanisms()
			p.writeBytes(b)
			p.wantOutcome(amqp.SASLOK)
			p.finishAfterSASL()
		})
	}
}

// 2.3, 5.3.1: a SASL frame may be split across writes.
func TestS5_3_1_FramesSplit(t *testing.T) {
	user, password := credentials(t)
	b := saslFrame(plain(user, password))
	for i := 1; i < len(b); i += 5 {
		p := dial(t)
		p.mechanisms()
		p.writeBytes(b[:i])
		p.writeBytes(b[i:])
		p.wantOutcome(amqp.SASLOK)
	}
}

// 5.3.3.5, 5.1: wrong credentials yield the outcome auth, and the stream ends.
func TestS5_3_3_5_WrongCredentials(t *testing.T) {
	user, _ := credentials(t)
	for name, body := range map[string][]byte{
		"password":      plain(user, "wrong"),
		"no password":   plain(user, ""),
		"user":          plain("nobody-"+user, "x"),
		"nothing":       composite(0x41, sym8("PLAIN"), bin8("")),
		"no separators": composite(0x41, sym8("PLAIN"), bin8(user)),
	} {
		t.Run(name, func(t *testing.T) {
			p := dial(t)
			p.mechanisms()
			p.writeBytes(saslFrame(body))
			p.wantOutcome(amqp.SASLAuth)
			p.wantEOF()
		})
	}
}

// 5.3.3.2 mechanism: a mechanism that was not offered fails authentication, and the stream ends.
func TestS5_3_3_2_UnknownMechanism(t *testing.T) {
	for name, mechanism := range map[string]string{"unknown": "BOGUS", "empty": "", "lower case": "plain", "external": "EXTERNAL"} {
		t.Run(name, func(t *testing.T) {
			p := dial(t)
			if slices.Contains(p.mechanisms(), amqp.Symbol(mechanism)) {
				t.Skip("the target offers this mechanism")
			}
			p.writeBytes(saslFrame(composite(0x41, sym8(mechanism), bin8("x"))))
			p.wantOutcome(amqp.SASLAuth)
			p.wantEOF()
		})
	}
}

// 5.3.1, 5.1: an empty, malformed or unexpected frame ends the stream. Any outcome before that must be a failure.
func TestS5_3_1_NoInit(t *testing.T) {
	user, password := credentials(t)
	for name, b := range map[string][]byte{
		"empty":                  saslFrame(),
		"an AMQP frame":          frameBytes(0, defaultOpen()),
		"init in an AMQP frame":  rawFrame(0, plain(user, password)),
		"init in another type":   frameOf(2, 0, nil, plain(user, password)),
		"a response":             saslFrame(composite(0x43, bin8("x"))),
		"the server's outcome":   saslFrame(composite(0x44, ubyte(0))),
		"the server's offer":     saslFrame(composite(0x40, sym8("PLAIN"))),
		"an open":                saslFrame(defaultOpen().Append(nil)),
		"no mechanism":           saslFrame(composite(0x41)),
		"null mechanism":         saslFrame(composite(0x41, null, bin8("x"))),
		"string for a mechanism": saslFrame(composite(0x41, str8("PLAIN"), bin8("\x00"+user+"\x00"+password))),
		"string for a response":  saslFrame(composite(0x41, sym8("PLAIN"), str8("\x00"+user+"\x00"+password))),
		"not a composite":        saslFrame(list0),
		"two bodies":             saslFrame(plain(user, password), plain(user, password)),
		"doff 1":                 {0, 0, 0, 8, 1, 1, 0, 0},
		"size 7":                 {0, 0, 0, 7, 2, 1, 0, 0},
		"the AMQP header":        header(0, 1, 0, 0),
	} {
		t.Run(name, func(t *testing.T) {
			p := dial(t)
			p.mechanisms()
			p.writeBytes(b)
			if err := p.fill(1, deadline()); err == nil {
				if o, ok := p.nextSASL().(*amqp.SASLOutcome); !ok || o.Code == amqp.SASLOK {
					t.Fatalf("got %+v", o)
				}
			}
			p.wantEOF()
		})
	}
}

// 5.3.1: a SASL frame has at most 512 bytes.
func TestS5_3_1_FrameOf512Bytes(t *testing.T) {
	user, password := credentials(t)
	padded := func(n int) []byte {
		body := func(host string) []byte {
			return saslFrame(described(ulong1(0x41), list32(sym8("PLAIN"), bin8("\x00"+user+"\x00"+password), str32(host))))
		}
		return body(string(slices.Repeat([]byte("h"), n-len(body("")))))
	}
	p := dial(t)
	p.mechanisms()
	p.writeBytes(padded(512))
	p.wantOutcome(amqp.SASLOK)

	t.Run("513", func(t *testing.T) {
		deviation(t, "frames of up to 8 KiB are accepted, because tokens are often sent as passwords", "was accepted", func(t testing.TB) {
			p := dial(t)
			p.mechanisms()
			p.writeBytes(padded(513))
			if err := p.fill(1, deadline()); err == nil {
				if o, ok := p.nextSASL().(*amqp.SASLOutcome); !ok || o.Code == amqp.SASLOK {
					t.Fatalf("a frame of 513 bytes was accepted")
				}
			}
			p.wantEOF()
		})
	})
	t.Run("huge", func(t *testing.T) {
		p := dial(t)
		p.mechanisms()
		p.tryWrite(padded(64 << 10))
		if err := p.fill(1, deadline()); err == nil {
			if o, ok := p.nextSASL().(*amqp.SASLOutcome); !ok || o.Code == amqp.SASLOK {
				t.Fatalf("a frame of 64 KiB was accepted")
			}
		}
		p.wantEOF()
	})
}

// 5.3.3.5: only a protocol header may follow the outcome.
func TestS5_3_3_5_NoHeaderAfterOutcome(t *testing.T) {
	user, password := credentials(t)
	for name, b := range map[string][]byte{
		"a SASL frame":        saslFrame(plain(user, password)),
		"an AMQP frame":       frameBytes(0, defaultOpen()),
		"another version":     header(0, 1, 1, 0),
		"another protocol id": header(77, 1, 0, 0),
	} {
		t.Run(name, func(t *testing.T) {
			p := dial(t)
			p.logIn(user, password)
			p.writeBytes(b)
			p.wantSomeHeader() // 2.2
			p.wantEOF()
		})
	}
}

// 5.3.3.3, 5.3.3.4: without an initial response, the server sends a challenge.
func TestS5_3_3_3_Challenge(t *testing.T) {
	user, password := credentials(t)
	p := dial(t)
	p.mechanisms()
	p.writeBytes(saslFrame(composite(0x41, sym8("PLAIN"))))
	c, ok := p.nextSASL().(*amqp.SASLChallenge)
	if !ok {
		unsupported(t, "a challenge for PLAIN without initial response: %+v", c)
	}
	p.writeBytes(saslFrame(composite(0x43, bin8("\x00"+user+"\x00"+password))))
	p.wantOutcome(amqp.SASLOK)
	p.finishAfterSASL()
}
