package endpoint

import (
	"errors"
	"testing"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
)

func TestServerAnswersEachStepFromOpenToClose(t *testing.T) {
	h := &recorder{credit: 10}
	runScript(t, Config{ContainerID: "us", IdleTimeout: time.Minute, Properties: map[amqp.Symbol]any{"product": "posthouse"}},
		false, h, func(peer *testPeer) {
			peer.writeBytes(amqp.HeaderAMQP.Append(nil))
			peer.wantHeader(amqp.HeaderAMQP)
			peer.wantIdle() // a server sends its open after the client's
			peer.write(0, &amqp.Open{ContainerID: "them", MaxFrameSize: 4096, ChannelMax: 7})
			peer.want(0, &amqp.Open{
				ContainerID: "us", MaxFrameSize: defaultMaxFrameSize, ChannelMax: defaultChannelMax, IdleTimeOut: 30000,
				Properties: map[amqp.Symbol]any{"product": "posthouse"},
			})
			peer.write(5, &amqp.Begin{NextOutgoingID: 17, IncomingWindow: 1, OutgoingWindow: 1, HandleMax: amqp.DefaultHandleMax})
			peer.want(0, &amqp.Begin{RemoteChannel: amqp.Some(uint16(5)), IncomingWindow: defaultSessionWindow,
				OutgoingWindow: outgoingWindow, HandleMax: defaultHandleMax})
			peer.write(5, attach(amqp.RoleSender, 3, "l"))
			peer.want(0, &amqp.Attach{
				Name: "l", Handle: 0, Role: amqp.RoleReceiver, SndSettleMode: amqp.SenderMixed, MaxMessageSize: defaultMaxMessageSize,
				Source: &amqp.Source{Address: "a"}, Target: &amqp.Target{Address: "a"},
			})
			peer.want(0, &amqp.Flow{
				NextIncomingID: amqp.Some(uint32(17)), IncomingWindow: defaultSessionWindow, OutgoingWindow: outgoingWindow,
				Handle: amqp.Some(uint32(0)), DeliveryCount: amqp.Some(uint32(0)),
				LinkCredit: amqp.Some(uint32(10)), Available: amqp.Some(uint32(0)),
			})
			peer.write(5, &amqp.Detach{Handle: 3, Closed: true})
			peer.want(0, &amqp.Detach{Handle: 0, Closed: true})
			peer.write(5, &amqp.End{})
			peer.want(0, &amqp.End{})
			peer.write(0, &amqp.Close{})
			peer.want(0, &amqp.Close{})
			peer.wantEOF()
			if err := peer.wantRun(); err != nil {
				t.Errorf("Run: %v", err)
			}
			h.wantCalls("opened them", "begun", "attached l", "detached l closed true err - response false lost false", "ended -", "closed -")
		})
}

func TestClientOpensBeginsAndAttaches(t *testing.T) {
	h := &recorder{}
	runScript(t, Config{ContainerID: "us", Hostname: "there", IdleTimeout: -1}, true, h, func(peer *testPeer) {
		peer.wantHeader(amqp.HeaderAMQP)
		s, err := peer.c.Begin()
		if err != nil {
			t.Fatal(err)
		}
		snd, err := s.NewSender(amqp.Attach{Name: "out", Target: &amqp.Target{Address: "x"}, Source: &amqp.Source{}}, nil)
		if err != nil {
			t.Fatal(err)
		}
		if _, err := s.NewSender(amqp.Attach{Name: "out"}, nil); !errors.Is(err, ErrNameInUse) {
			t.Errorf("second link of the name: %v", err)
		}
		peer.writeBytes(amqp.HeaderAMQP.Append(nil))
		peer.want(0, &amqp.Open{ContainerID: "us", Hostname: "there", MaxFrameSize: defaultMaxFrameSize, ChannelMax: defaultChannelMax})
		peer.wantIdle() // nothing is sent before the peer's limits are known
		peer.write(0, &amqp.Open{ContainerID: "them", MaxFrameSize: 512, ChannelMax: 0})
		peer.want(0, &amqp.Begin{IncomingWindow: defaultSessionWindow, OutgoingWindow: outgoingWindow, HandleMax: defaultHandleMax})
		peer.wantIdle()
		peer.write(0, &amqp.Begin{RemoteChannel: amqp.Some(uint16(0)), IncomingWindow: 10, HandleMax: 0})
		a := next[*amqp.Attach](peer)
		if a.Name != "out" || a.Role != amqp.RoleSender || !a.InitialDeliveryCount.Set {
			t.Errorf("got %s", show(a))
		}
		if _, err := s.NewReceiver(amqp.Attach{Name: "in"}, 1, nil); !errors.Is(err, ErrLimit) {
			t.Errorf("link beyond handle-max: %v", err)
		}
		if _, err := peer.c.Begin(); !errors.Is(err, ErrLimit) {
			t.Errorf("session beyond channel-max: %v", err)
		}
		if _, err := snd.Send(&Outgoing{}, nil); !errors.Is(err, ErrNoCredit) {
			t.Errorf("send without credit: %v", err)
		}
		peer.write(0, attach(amqp.RoleReceiver, 0, "out"))
		peer.write(0, &amqp.Flow{NextIncomingID: amqp.Some(uint32(0)), IncomingWindow: 10,
			Handle: amqp.Some(uint32(0)), LinkCredit: amqp.Some(uint32(2))})
		h.wantCalls("opened them", "begun", "attached out", "credit 2 drain false")
		peer.c.Close(nil)
		peer.want(0, &amqp.Close{})
		peer.write(0, &amqp.Close{})
		peer.wantEOF()
		h.wantCalls("detached out closed false err - response false lost true", "ended -", "closed -")
	})
}

func TestServerHandlesFramesPipelinedFromOpenToClose(t *testing.T) {
	h := &recorder{credit: 10}
	runScript(t, Config{}, false, h, func(peer *testPeer) {
		// 2.4.2: the client pipelines everything without waiting for the server.
		b := amqp.HeaderAMQP.Append(nil)
		b = append(b, frameBytes(0, &amqp.Open{ContainerID: "them"}, nil)...)
		b = append(b, frameBytes(0, &amqp.Begin{IncomingWindow: 5, HandleMax: amqp.DefaultHandleMax}, nil)...)
		b = append(b, frameBytes(0, attach(amqp.RoleSender, 0, "l"), nil)...)
		b = append(b, frameBytes(0, &amqp.Close{}, nil)...)
		peer.writeBytes(b)
		peer.wantHeader(amqp.HeaderAMQP)
		next[*amqp.Open](peer)
		next[*amqp.Close](peer)
		peer.wantEOF()
		if err := peer.wantRun(); err != nil {
			t.Errorf("Run: %v", err)
		}
		h.wantCalls("opened them", "begun", "attached l", "detached l closed false err - response false lost true", "ended -", "closed -")
	})
}

func TestShutdownIsForced(t *testing.T) {
	h := &recorder{credit: 1}
	runScript(t, Config{}, false, h, func(peer *testPeer) {
		peer.helloSession()
		peer.attachAs(amqp.RoleReceiver, 0, "l")
		peer.stop()
		if cl := next[*amqp.Close](peer); condition(cl.Error) != string(amqp.ErrCondConnectionForced) {
			t.Errorf("got %v", cl.Error)
		}
		peer.write(0, &amqp.Flow{IncomingWindow: 1, Echo: true}) // in flight when the close was sent
		peer.wantIdle()
		peer.write(0, &amqp.Close{})
		peer.wantEOF()
		var local *LocalError
		if err := peer.wantRun(); !errors.As(err, &local) {
			t.Errorf("Run: %v", err)
		}
	})
}

func TestUnansweredCloseEndsTheConnectionAfterTheTimeout(t *testing.T) {
	h := &recorder{}
	runScript(t, Config{CloseTimeout: 3 * time.Second}, false, h, func(peer *testPeer) {
		peer.hello(nil)
		peer.c.Close(nil)
		next[*amqp.Close](peer)
		time.Sleep(2 * time.Second)
		peer.wantIdle()
		time.Sleep(2 * time.Second)
		peer.wantEOF()
		peer.wantRun()
	})
}

func TestSimultaneousCloseSendsTheLocalErrorAndEnds(t *testing.T) {
	h := &recorder{}
	runScript(t, Config{}, false, h, func(peer *testPeer) {
		peer.hello(nil)
		peer.c.Close(amqp.Errorf(amqp.ErrCondConnectionRedirect, "elsewhere"))
		peer.write(0, &amqp.Close{Error: amqp.Errorf(amqp.ErrCondInternalError, "mine")})
		if cl := next[*amqp.Close](peer); condition(cl.Error) != string(amqp.ErrCondConnectionRedirect) {
			t.Errorf("got %v", cl.Error)
		}
		peer.wantEOF()
		peer.wantRun()
	})
}

func TestRefusalInOpenedIsAnnouncedInTheOpenFrame(t *testing.T) {
	h := &recorder{}
	h.onOpened = func(c *Conn, o *amqp.Open) {
		c.Close(amqp.Errorf(amqp.ErrCondInvalidField, "container-id"))
	}
	runScript(t, Config{Properties: map[amqp.Symbol]any{"product": "p"}}, false, h, func(peer *testPeer) {
		o := peer.hello(nil)
		if len(o.Properties) != 2 || o.Properties["product"] != "p" || o.Properties[PropEstablishmentFailed] != true {
			t.Errorf("got %s, want the configured property and the announcement of the close", show(o))
		}
		if cl := next[*amqp.Close](peer); condition(cl.Error) != string(amqp.ErrCondInvalidField) {
			t.Errorf("got %v", cl.Error)
		}
	})
}

func TestHeartbeatsAreSentAtHalfThePeersTimeout(t *testing.T) {
	for _, isClient := range []bool{false, true} {
		h := &recorder{}
		runScript(t, Config{IdleTimeout: -1}, isClient, h, func(peer *testPeer) {
			if isClient {
				peer.wantHeader(amqp.HeaderAMQP)
				peer.writeBytes(amqp.HeaderAMQP.Append(nil))
				next[*amqp.Open](peer)
				peer.write(0, &amqp.Open{ContainerID: "them", IdleTimeOut: 1000})
			} else {
				peer.hello(&amqp.Open{ContainerID: "them", IdleTimeOut: 1000})
			}
			time.Sleep(499 * time.Millisecond)
			peer.wantIdle()
			for range 5 {
				time.Sleep(2 * time.Millisecond)
				if f := peer.next(); f.body != nil || f.channel != 0 {
					t.Fatalf("got %v", show(f.body))
				}
				time.Sleep(498 * time.Millisecond)
				peer.wantIdle()
			}
		})
	}
}

func TestHeartbeatsBetweenRoutersAreAligned(t *testing.T) {
	runScript(t, Config{IdleTimeout: -1, Internal: true}, false, &recorder{}, func(peer *testPeer) {
		start := time.Now() // midnight
		time.Sleep(130 * time.Millisecond)
		peer.hello(&amqp.Open{ContainerID: "them", IdleTimeOut: 1500})
		for _, due := range []time.Duration{800 * time.Millisecond, 1400 * time.Millisecond, 2 * time.Second} {
			time.Sleep(due - time.Since(start) - time.Millisecond)
			peer.wantIdle()
			time.Sleep(time.Millisecond)
			if f := peer.next(); f.body != nil || time.Since(start) != due {
				t.Fatalf("got %v after %v, want a heartbeat after %v", show(f.body), time.Since(start), due)
			}
		}
	})
}

func TestSilentPeerIsClosed(t *testing.T) {
	h := &recorder{}
	runScript(t, Config{IdleTimeout: 10 * time.Second}, false, h, func(peer *testPeer) {
		if o := peer.hello(nil); o.IdleTimeOut != 5000 {
			t.Errorf("idle-time-out %d", o.IdleTimeOut)
		}
		for range 3 {
			time.Sleep(9 * time.Second)
			peer.writeBytes(amqp.AppendHeartbeat(nil))
			peer.wantIdle()
		}
		time.Sleep(9 * time.Second)
		peer.writeBytes([]byte{0, 0, 0}) // an incomplete frame does not reset the idle timeout
		time.Sleep(999 * time.Millisecond)
		peer.wantIdle()
		time.Sleep(2 * time.Millisecond)
		cl := next[*amqp.Close](peer)
		if condition(cl.Error) != string(amqp.ErrCondResourceLimitExceeded) {
			t.Errorf("got %v", cl.Error)
		}
		time.Sleep(defaultCloseTimeout + time.Second)
		peer.wantEOF()
		h.wantCalls("opened them", "closed amqp:resource-limit-exceeded")
	})
}

// The connection does not read while a handler runs, so that time does not count as the peer's silence.
func TestSlowHandlerDoesNotExpireIdleTimeout(t *testing.T) {
	const timeout = 10 * time.Second
	h := &recorder{onBegun: func(*Session) { time.Sleep(2 * timeout) }}
	runScript(t, Config{IdleTimeout: timeout}, false, h, func(peer *testPeer) {
		peer.hello(nil)
		peer.write(0, &amqp.Begin{IncomingWindow: 1000, OutgoingWindow: 1000})
		time.Sleep(3*timeout - time.Millisecond)
		next[*amqp.Begin](peer)
		peer.wantIdle()
		time.Sleep(2 * time.Millisecond)
		if cl := next[*amqp.Close](peer); condition(cl.Error) != string(amqp.ErrCondResourceLimitExceeded) {
			t.Errorf("got %v", cl.Error)
		}
	})
}

func TestUnfinishedHandshakeTimesOut(t *testing.T) {
	for name, input := range map[string][]byte{
		"nothing":     nil,
		"half header": []byte("AMQ"),
		"header":      amqp.HeaderAMQP.Append(nil),
		"SASL header": amqp.HeaderSASL.Append(nil),
	} {
		t.Run(name, func(t *testing.T) {
			h := &recorder{}
			runScript(t, Config{HandshakeTimeout: 3 * time.Second}, false, h, func(peer *testPeer) {
				if input != nil {
					peer.writeBytes(input)
				}
				time.Sleep(2 * time.Second)
				peer.skip()
				peer.wantIdle()
				time.Sleep(2 * time.Second)
				peer.skip()
				peer.wantEOF()
				if err := peer.wantRun(); !errors.Is(err, ErrHandshake) {
					t.Errorf("Run: %v", err)
				}
			})
		})
	}
}

func TestDroppedSocketEndsLinksSessionsAndConnection(t *testing.T) {
	h := &recorder{credit: 5}
	runScript(t, Config{}, false, h, func(peer *testPeer) {
		peer.helloSession()
		peer.attachAs(amqp.RoleSender, 0, "l")
		_ = peer.nc.Close()
		if err := peer.wantRun(); !errors.Is(err, ErrDropped) {
			t.Errorf("Run: %v", err)
		}
		h.wantCalls("opened them", "begun", "attached l", "detached l closed false err - response false lost true", "ended -", "closed -")
		if _, err := peer.c.Begin(); !errors.Is(err, ErrClosed) {
			t.Errorf("Begin: %v", err)
		}
	})
}

func TestAbortClosesTheSocketWithoutACloseFrame(t *testing.T) {
	h := &recorder{}
	runScript(t, Config{}, false, h, func(peer *testPeer) {
		peer.hello(nil)
		peer.c.Abort()
		peer.wantEOF()
		peer.wantRun()
	})
}
