package endpoint

import (
	"encoding/binary"
	"fmt"
	"testing"
	"testing/synctest"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
)

// scope is what a protocol violation ends.
type scope int

const (
	scopeNone scope = iota
	scopeLink
	scopeSession
	scopeConnection
)

// TestG11ProtocolViolationEndsOnlyItsScope checks the error condition and scope for each protocol violation, and that links and sessions outside
// the scope still work.
//
// Each case starts with session 0, which has link 0 (the peer sends, credit 2, max-message-size 100), link 1 (the peer
// receives) and link 2 (the peer sends, mode settled), and session 1, which has link 0 (the peer receives).
func TestG11ProtocolViolationEndsOnlyItsScope(t *testing.T) {
	raw := func(channel uint16, body ...byte) []byte {
		b := amqp.BeginFrame(nil, amqp.FrameAMQP, channel)
		return amqp.EndFrame(append(b, body...), 0, 0)
	}
	size := func(n uint32, rest ...byte) []byte { return append(binary.BigEndian.AppendUint32(nil, n), rest...) }
	more := func(tr *amqp.Transfer) *amqp.Transfer { tr.More = true; return tr }
	say := func(frames ...any) func(peer *testPeer) {
		return func(peer *testPeer) {
			peer.t.Helper()
			for _, f := range frames {
				switch f := f.(type) {
				case []byte:
					peer.writeBytes(f)
				case amqp.Performative:
					peer.write(0, f, 'x')
				case frame:
					peer.write(f.channel, f.body, f.payload...)
				}
			}
		}
	}
	bare := func(p amqp.Performative) frame { return frame{body: p} }
	on := func(channel uint16, p amqp.Performative) frame { return frame{channel: channel, body: p} }
	tag33 := transfer(0)
	tag33.DeliveryTag = make([]byte, 33)
	second := transfer(0)
	second.RcvSettleMode = amqp.Some(amqp.ReceiverSecond)

	cases := []struct {
		name string
		do   func(peer *testPeer)
		want scope
		cond amqp.Symbol
	}{
		// Framing (2.3): frame boundaries are lost.
		{"frame size below 8", say(size(7, 2, 0, 0, 0)), scopeConnection, amqp.ErrCondFramingError},
		{"frame size 0", say(size(0, 2, 0, 0, 0)), scopeConnection, amqp.ErrCondFramingError},
		{"data offset below 2", say(size(8, 1, 0, 0, 0)), scopeConnection, amqp.ErrCondFramingError},
		{"data offset past the end of the frame", say(size(8, 3, 0, 0, 0)), scopeConnection, amqp.ErrCondFramingError},
		{"frame type unknown", say(size(8, 2, 9, 0, 0)), scopeConnection, amqp.ErrCondFramingError},
		{"SASL frame after SASL", say(size(8, 2, 1, 0, 0)), scopeConnection, amqp.ErrCondFramingError},
		{"frame above max-frame-size", say(size(1<<20, 2, 0, 0, 0)), scopeConnection, amqp.ErrCondFramingError},
		{"HTTP in the middle", say([]byte("GET / HTTP/1.1\r\n\r\n")), scopeConnection, amqp.ErrCondFramingError},

		// Bodies.
		{"body is not a described type", say(raw(0, 0x40)), scopeConnection, amqp.ErrCondDecodeError},
		{"unknown performative", say(raw(0, 0x00, 0x53, 0x77, 0x45)), scopeConnection, amqp.ErrCondNotImplemented},
		{"truncated transfer", say(raw(0, 0x00, 0x53, 0x14, 0xc0, 0x20, 0x05, 0x43)), scopeSession, amqp.ErrCondDecodeError},
		{"flow is not a list", say(raw(0, 0x00, 0x53, 0x13, 0x43)), scopeSession, amqp.ErrCondDecodeError},
		{"transfer without handle", say(raw(0, 0x00, 0x53, 0x14, 0x45)), scopeSession, amqp.ErrCondInvalidField},
		{"attach without name", say(raw(0, 0x00, 0x53, 0x12, 0xc0, 0x04, 0x03, 0x40, 0x43, 0x41)), scopeSession, amqp.ErrCondInvalidField},
		{"empty begin", say(raw(5, 0x00, 0x53, 0x11, 0x45)), scopeConnection, amqp.ErrCondInvalidField},
		{"attach with role of a wrong type", say(raw(0, 0x00, 0x53, 0x12, 0xc0, 0x07, 0x03, 0xa1, 0x01, 'n', 0x52, 0x09, 0x43)),
			scopeSession, amqp.ErrCondInvalidField},

		// Connection (2.4).
		{"second open", say(&amqp.Open{ContainerID: "again"}), scopeConnection, amqp.ErrCondNotAllowed},
		{"channel above channel-max", say(on(8, &amqp.Begin{HandleMax: 1})), scopeConnection, amqp.ErrCondFramingError},
		{"frame above channel-max", say(on(8, &amqp.Flow{})), scopeConnection, amqp.ErrCondFramingError},
		{"frame on a channel without session", say(on(5, &amqp.Flow{})), scopeConnection, amqp.ErrCondNotAllowed},
		{"end on a channel without session", say(on(5, &amqp.End{})), scopeConnection, amqp.ErrCondNotAllowed},
		{"begin response for an unknown channel", say(on(5, &amqp.Begin{RemoteChannel: amqp.Some(uint16(3)), HandleMax: 1})),
			scopeConnection, amqp.ErrCondInvalidField},
		{"begin response for a session that the peer began",
			say(on(5, &amqp.Begin{RemoteChannel: amqp.Some(uint16(0)), HandleMax: 1})), scopeConnection, amqp.ErrCondInvalidField},

		// Session (2.5).
		{"begin on a channel in use", say(&amqp.Begin{HandleMax: 1}), scopeSession, amqp.ErrCondIllegalState},
		{"transfers beyond the window", func(peer *testPeer) {
			// Use one write, so that the window is not renewed after 4 of its 8 transfers.
			var b []byte
			tr := more(transfer(0))
			for range 9 {
				b = append(b, frameBytes(0, tr, []byte("x"))...)
				tr = &amqp.Transfer{More: true}
			}
			peer.writeBytes(b)
		}, scopeSession, amqp.ErrCondWindowViolation},
		// 2.7.3: close
		{"attach with a handle in use", say(bare(attach(amqp.RoleSender, 0, "other"))), scopeConnection, amqp.ErrCondHandleInUse},
		// 2.7.2: close
		{"attach above handle-max", say(bare(attach(amqp.RoleSender, 101, "other"))), scopeConnection, amqp.ErrCondFramingError},
		{"transfer on an unattached handle", say(&amqp.Transfer{Handle: 9}), scopeSession, amqp.ErrCondUnattachedHandle},
		{"transfer on a huge handle", say(&amqp.Transfer{Handle: 1<<32 - 1}), scopeSession, amqp.ErrCondUnattachedHandle},
		{"flow on an unattached handle", say(bare(&amqp.Flow{NextIncomingID: some(0), Handle: some(9)})),
			scopeSession, amqp.ErrCondUnattachedHandle},
		{"detach of an unattached handle", say(bare(&amqp.Detach{Handle: 9})), scopeSession, amqp.ErrCondUnattachedHandle},
		{"detach twice", func(peer *testPeer) {
			peer.write(0, &amqp.Detach{Handle: 0})
			next[*amqp.Detach](peer)
			peer.write(0, &amqp.Detach{Handle: 0})
		}, scopeSession, amqp.ErrCondUnattachedHandle},
		{"disposition with first after last", say(bare(&amqp.Disposition{First: 5, Last: 4})), scopeSession, amqp.ErrCondInvalidField},
		{"delivery-id used again", say(transfer(0), transfer(0)), scopeSession, amqp.ErrCondInvalidField},
		{"decreasing delivery-id", say(transfer(7), transfer(6)), scopeSession, amqp.ErrCondInvalidField},
		{"too many links", func(peer *testPeer) {
			for i := range uint32(5) {
				peer.write(0, attach(amqp.RoleReceiver, 10+i, string(rune('A'+i))))
				peer.skipAttaches()
			}
		}, scopeLink, amqp.ErrCondResourceLimitExceeded},
		{"too many refused links", func(peer *testPeer) {
			for i := range uint32(4 + defaultMaxRefused) {
				peer.write(0, attach(amqp.RoleReceiver, 10+i, fmt.Sprint(i)))
				peer.skipWhile(func(p amqp.Performative) bool {
					_, detach := p.(*amqp.Detach)
					_, attach := p.(*amqp.Attach)
					return attach || detach
				})
			}
			peer.wantIdle()
			peer.write(0, attach(amqp.RoleReceiver, 99, "z"))
		}, scopeSession, amqp.ErrCondResourceLimitExceeded},
		{"transfer on a failed link after reading the detach", func(peer *testPeer) {
			peer.h.rcv[0].Detach(true, amqp.Errorf(amqp.ErrCondDetachForced, ""))
			next[*amqp.Detach](peer)
			// The 8 transfers of the old window may have been in flight, whatever the credit. The ninth needed a later
			// flow.
			for i := range uint32(8) {
				peer.write(0, transfer(i), 'x')
				peer.skipFlows()
			}
			peer.wantIdle()
			peer.write(0, transfer(8), 'x')
		}, scopeSession, amqp.ErrCondErrantLink},
		{"transfers on a link that is detached for exceeding its credit", func(peer *testPeer) {
			var b []byte
			for i := range uint32(7) {
				b = append(b, frameBytes(0, transfer(i), []byte("x"))...)
			}
			peer.writeBytes(b)
		}, scopeLink, amqp.ErrCondTransferLimitExceeded},
		{"continuation with a tag of 33 bytes", say(more(transfer(0)), &amqp.Transfer{DeliveryTag: make([]byte, 33)}),
			scopeLink, amqp.ErrCondInvalidField},
		{"transfer with a tag of 33 bytes and a field of a wrong type",
			say(raw(0, append(append([]byte{0x00, 0x53, 0x14, 0xc0, 39, 4, 0x43, 0x43, 0xa0, 33}, make([]byte, 33)...), 0x41)...)),
			scopeSession, amqp.ErrCondInvalidField},
		{"attach of a failed link without an unsettled map", func(peer *testPeer) {
			peer.h.rcv[0].Detach(true, amqp.Errorf(amqp.ErrCondDetachForced, ""))
			next[*amqp.Detach](peer)
			peer.write(0, attach(amqp.RoleSender, 9, "in"))
		}, scopeSession, amqp.ErrCondErrantLink},

		// Link (2.6).
		{"transfer without credit", say(transfer(0), transfer(1), transfer(2)), scopeLink, amqp.ErrCondTransferLimitExceeded},
		{"transfer without delivery-id", say(&amqp.Transfer{DeliveryTag: []byte{1}}), scopeLink, amqp.ErrCondInvalidField},
		{"transfer without delivery-tag", say(&amqp.Transfer{DeliveryID: some(0)}), scopeLink, amqp.ErrCondInvalidField},
		{"continuation with another delivery-id", say(more(transfer(0)), &amqp.Transfer{DeliveryID: some(1)}),
			scopeLink, amqp.ErrCondInvalidField},
		{"continuation with another delivery-tag", say(more(transfer(0)), &amqp.Transfer{DeliveryTag: []byte{9}}),
			scopeLink, amqp.ErrCondInvalidField},
		{"message above max-message-size", say(frame{0, transfer(0), make([]byte, 101)}), scopeLink, amqp.ErrCondMessageSizeExceeded},
		{"message above max-message-size in parts", say(frame{0, more(transfer(0)), make([]byte, 60)},
			frame{0, &amqp.Transfer{More: true}, make([]byte, 41)}), scopeLink, amqp.ErrCondMessageSizeExceeded},
		{"mode second on a link of mode first", say(second), scopeLink, amqp.ErrCondInvalidField},
		{"unsettled on a link of mode settled", say(&amqp.Transfer{Handle: 2, DeliveryID: some(0), DeliveryTag: []byte{0}}),
			scopeLink, amqp.ErrCondNotAllowed},
		{"transfer from a receiver", say(&amqp.Transfer{Handle: 1, DeliveryID: some(0), DeliveryTag: []byte{0}}),
			scopeLink, amqp.ErrCondNotAllowed},

		// Unusual but valid input.
		{"empty frames", say(raw(0), raw(3)), scopeNone, ""},
		{"extended header", say(size(12, 3, 0, 0, 0, 1, 2, 3, 4)), scopeNone, ""},
		{"receiver's disposition of unknown deliveries",
			say(bare(&amqp.Disposition{Role: amqp.RoleReceiver, First: 0, Last: 1<<31 - 1, Settled: true})), scopeNone, ""},
		{"sender's disposition of unknown deliveries", say(bare(&amqp.Disposition{First: 0, Last: 1<<31 - 1, Settled: true})),
			scopeNone, ""},
		{"delivery-ids with gaps", say(transfer(7), transfer(1000)), scopeNone, ""},
		{"delivery-ids that wrap around", say(transfer(1<<32-1), transfer(0)), scopeNone, ""},
		{"aborted delivery", say(more(transfer(0)), &amqp.Transfer{Aborted: true}), scopeNone, ""},
	}
	for _, c := range cases {
		t.Run(c.name, func(t *testing.T) { badInput(t, c.do, c.want, c.cond) })
	}
	t.Run("tag of 33 bytes", func(t *testing.T) {
		// The rest of the frame is valid, so only its link fails.
		badInput(t, func(peer *testPeer) {
			b := amqp.BeginFrame(nil, amqp.FrameAMQP, 0)
			b = append(b, 0x00, 0x53, 0x14, 0xc0, 38, 3, 0x43, 0x43, 0xa0, 33)
			b = append(b, tag33.DeliveryTag...)
			peer.writeBytes(amqp.EndFrame(b, 0, 0))
		}, scopeLink, amqp.ErrCondInvalidField)
	})
}

func badInput(t *testing.T, do func(peer *testPeer), want scope, cond amqp.Symbol) {
	h := &recorder{credit: 2}
	cfg := Config{ChannelMax: 7, HandleMax: 100, MaxLinks: 8, MaxMessageSize: 100, SessionWindow: 8}
	b := NewBudget(1 << 30)
	cfg.Budget = b
	runScript(t, cfg, false, h, func(peer *testPeer) {
		peer.helloSession()
		peer.attachAs(amqp.RoleSender, 0, "in")
		next[*amqp.Flow](peer)
		peer.attachAs(amqp.RoleReceiver, 1, "out")
		a := attach(amqp.RoleSender, 2, "settled")
		a.SndSettleMode = amqp.SenderSettled
		peer.write(0, a)
		next[*amqp.Attach](peer)
		next[*amqp.Flow](peer)
		peer.begin(1)
		peer.write(1, attach(amqp.RoleReceiver, 0, "out2"))
		next[*amqp.Attach](peer)

		do(peer)
		peer.skipFlows()
		switch want {
		case scopeLink:
			d := next[*amqp.Detach](peer)
			if d.Error == nil || d.Error.Condition != cond || !d.Closed {
				t.Fatalf("got %s %v", show(d), d.Error)
			}
			peer.skipFlows() // discarded transfers also renew the window
		case scopeSession:
			f := peer.next()
			e, ok := f.body.(*amqp.End)
			if !ok || f.channel != 0 || condition(e.Error) != string(cond) {
				t.Fatalf("got %s %v", show(f.body), f.body)
			}
			peer.write(0, &amqp.Flow{NextIncomingID: some(0), Echo: true}) // 2.5.5: discarded
			peer.wantIdle()
			peer.write(0, &amqp.End{})
		case scopeConnection:
			cl := next[*amqp.Close](peer)
			if condition(cl.Error) != string(cond) {
				t.Fatalf("got %v", cl.Error)
			}
			peer.write(0, &amqp.Flow{NextIncomingID: some(0), Echo: true}) // 2.4.6: discarded
			peer.wantIdle()
			peer.write(0, &amqp.Close{})
			time.Sleep(defaultCloseTimeout)
			peer.wantEOF()
			return
		}
		if want < scopeSession {
			handle := uint32(1)
			if h.rcv[len(h.rcv)-1].Credit() > 0 {
				handle = 2
			}
			peer.write(0, &amqp.Flow{NextIncomingID: some(0), IncomingWindow: 10, Handle: some(handle), LinkCredit: some(2), Echo: true})
			if f := next[*amqp.Flow](peer); f.LinkCredit != some(2) {
				t.Errorf("got %s", show(f))
			}
		}
		peer.write(1, &amqp.Flow{NextIncomingID: some(0), IncomingWindow: 10, Handle: some(0), LinkCredit: some(5), Echo: true})
		if f := next[*amqp.Flow](peer); f.LinkCredit != some(5) {
			t.Errorf("got %s", show(f))
		}
		peer.wantIdle()
	})
	if b.Used() != 0 {
		t.Errorf("%d bytes left in the budget", b.Used())
	}
}

// skipFlows discards any flows at the front of the input.
func (peer *testPeer) skipFlows() {
	peer.skipWhile(func(p amqp.Performative) bool { _, ok := p.(*amqp.Flow); return ok })
}

func (peer *testPeer) skipAttaches() {
	peer.skipWhile(func(p amqp.Performative) bool { _, ok := p.(*amqp.Attach); return ok })
}

func (peer *testPeer) skipWhile(skip func(p amqp.Performative) bool) {
	peer.t.Helper()
	for {
		synctest.Wait()
		peer.mu.Lock()
		before := peer.in
		peer.mu.Unlock()
		f, ok := peer.poll()
		if ok && f.body != nil && skip(f.body) {
			continue
		}
		if ok {
			peer.mu.Lock()
			peer.in = before
			peer.mu.Unlock()
		}
		return
	}
}

// TestG11BadOpeningGetsAnOpenAndACloseWithTheError checks protocol violations up to and including the open.
func TestG11BadOpeningGetsAnOpenAndACloseWithTheError(t *testing.T) {
	header := amqp.HeaderAMQP.Append(nil)
	opened := func(o *amqp.Open) []byte { return append(header[:8:8], frameBytes(0, o, nil)...) }
	onChannel3 := append(header[:8:8], frameBytes(3, &amqp.Open{ContainerID: "x"}, nil)...)
	for _, c := range []struct {
		name string
		said []byte
		cond amqp.Symbol
	}{
		{"begin before open", append(header[:8:8], frameBytes(0, &amqp.Begin{HandleMax: 1}, nil)...), amqp.ErrCondNotAllowed},
		{"close before open", append(header[:8:8], frameBytes(0, &amqp.Close{}, nil)...), amqp.ErrCondNotAllowed},
		{"open on channel 3", onChannel3, amqp.ErrCondNotAllowed},
		{"open without container-id", append(header[:8:8], 0, 0, 0, 12, 2, 0, 0, 0, 0x00, 0x53, 0x10, 0x45), amqp.ErrCondInvalidField},
		{"max-frame-size below 512", opened(&amqp.Open{ContainerID: "x", MaxFrameSize: 511}), amqp.ErrCondInvalidField},
		{"idle-time-out too short", opened(&amqp.Open{ContainerID: "x", IdleTimeOut: 1}), amqp.ErrCondInvalidField},
		{"garbage after the header", append(header[:8:8], "hello, world"...), amqp.ErrCondFramingError},
	} {
		t.Run(c.name, func(t *testing.T) {
			runScript(t, Config{}, false, &recorder{}, func(peer *testPeer) {
				peer.writeBytes(c.said)
				peer.wantHeader(amqp.HeaderAMQP)
				next[*amqp.Open](peer) // 2.4.7: an open must precede the close
				cl := next[*amqp.Close](peer)
				if condition(cl.Error) != string(c.cond) {
					t.Fatalf("got %v", cl.Error)
				}
				_ = peer.nc.Close()
				peer.wantRun()
			})
		})
	}
}

// TestG11UnsupportedHeaderGetsASupportedOneAndAClosedSocket checks that the server responds to an unsupported header with a supported one, and closes the socket
// (2.2).
func TestG11UnsupportedHeaderGetsASupportedOneAndAClosedSocket(t *testing.T) {
	sasl := &Authentication{Anonymous: true}
	for _, c := range []struct {
		name string
		auth *Authentication
		said string
		want amqp.ProtocolHeader
	}{
		{"HTTP", nil, "GET / HTTP/1.1\r\n", amqp.HeaderAMQP},
		{"0-9-1", nil, "AMQP\x00\x00\x09\x01", amqp.HeaderAMQP},
		{"1.1", nil, "AMQP\x00\x01\x01\x00", amqp.HeaderAMQP},
		{"TLS", nil, "AMQP\x02\x01\x00\x00", amqp.HeaderAMQP},
		{"no SASL where it is required", sasl, "AMQP\x00\x01\x00\x00", amqp.HeaderSASL},
		{"HTTP where SASL is needed", sasl, "GET / HTTP/1.1\r\n", amqp.HeaderSASL},
	} {
		t.Run(c.name, func(t *testing.T) {
			runScript(t, Config{Authenticate: c.auth}, false, &recorder{}, func(peer *testPeer) {
				peer.writeBytes([]byte(c.said))
				peer.wantHeader(c.want)
				peer.wantEOF()
				peer.wantRun()
			})
		})
	}
}
