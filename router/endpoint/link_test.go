package endpoint

import (
	"fmt"
	"reflect"
	"strings"
	"testing"
	"testing/synctest"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/account"
)

func TestRefuseSendsANullTerminusAndADetachWithTheError(t *testing.T) {
	for _, role := range []amqp.Role{amqp.RoleSender, amqp.RoleReceiver} {
		h := &recorder{}
		var refused Link
		h.onAttached = func(l Link) { refused = l }
		runScript(t, Config{}, false, h, func(peer *testPeer) {
			peer.helloSession()
			a := attach(role, 4, "l")
			peer.write(0, a)
			peer.wantIdle() // nothing is sent until the application responds
			if !refused.Pending() {
				t.Error("not pending")
			}
			if !refused.Refuse(amqp.Errorf(amqp.ErrCondNotFound, "no such address")) || refused.Refuse(nil) || refused.Pending() {
				t.Error("refuse")
			}
			response := next[*amqp.Attach](peer)
			if (response.Source != nil) != (role == amqp.RoleSender) || (response.Target != nil) != (role == amqp.RoleReceiver) {
				t.Errorf("got %s", show(response))
			}
			peer.want(0, &amqp.Detach{Closed: true, Error: amqp.Errorf(amqp.ErrCondNotFound, "no such address")})
			h.clearCalls()
			peer.write(0, &amqp.Detach{Handle: 4, Closed: true})
			h.wantCalls("detached l closed true err - response true lost false")
			// The handle and the name can be reused.
			h.onAttached = nil
			peer.attachAs(role, 4, "l")
			if n := peer.c.Stats().Links; n != 1 {
				t.Errorf("%d links", n)
			}
		})
	}
}

func TestPeersRefusalIsReportedAsADetachWithItsError(t *testing.T) {
	h := &recorder{}
	runScript(t, Config{}, false, h, func(peer *testPeer) {
		peer.helloSession()
		h.clearCalls()
		s := h.sessions[0]
		if _, err := s.NewReceiver(amqp.Attach{Name: "in", Source: &amqp.Source{Address: "x"}, Target: &amqp.Target{}}, 10,
			"data"); err != nil {
			t.Fatal(err)
		}
		next[*amqp.Attach](peer)
		response := attach(amqp.RoleSender, 0, "in")
		response.Source = nil
		peer.write(0, response)
		h.wantCalls()
		peer.skipFlows()
		peer.write(0, &amqp.Detach{Closed: true, Error: amqp.Errorf(amqp.ErrCondNotFound, "")})
		h.wantCalls("detached in closed true err amqp:not-found response false lost false")
		peer.want(0, &amqp.Detach{Closed: true})
		peer.wantIdle()
	})
}

func TestDetachResponseEchoesClosed(t *testing.T) {
	for _, closed := range []bool{false, true} {
		h := &recorder{}
		runScript(t, Config{}, false, h, func(peer *testPeer) {
			peer.sender()
			peer.write(0, &amqp.Detach{Closed: closed})
			peer.want(0, &amqp.Detach{Closed: closed})
			peer.wantIdle()
		})
	}
}

// The name of a link that the peer has detached can be reused at once. The pending detach response is sent before the
// new attach.
func TestNameOfADetachedLinkCanBeReusedAtOnce(t *testing.T) {
	h := &recorder{}
	in := amqp.Attach{Name: "in", Source: &amqp.Source{Address: "x"}, Target: &amqp.Target{}}
	h.onDetached = func(l Link, d Detached) {
		h.onDetached = nil
		if _, err := l.Session().NewReceiver(in, 1, nil); err != nil {
			t.Errorf("attach again: %v", err)
		}
	}
	runScript(t, Config{}, false, h, func(peer *testPeer) {
		peer.helloSession()
		h.clearCalls()
		if _, err := h.sessions[0].NewReceiver(in, 1, nil); err != nil {
			t.Fatal(err)
		}
		next[*amqp.Attach](peer)
		peer.write(0, attach(amqp.RoleSender, 0, "in"))
		peer.skipFlows()
		peer.write(0, &amqp.Detach{Closed: true})
		peer.want(0, &amqp.Detach{Closed: true})
		if a := next[*amqp.Attach](peer); a.Name != "in" || a.Handle != 1 {
			t.Errorf("got %s", show(a))
		}
		peer.wantIdle()
	})
}

func TestHeldDetachDelaysTheResponseButFreesHandleAndName(t *testing.T) {
	h := &recorder{}
	h.onDetached = func(l Link, d Detached) { l.HoldDetach() }
	runScript(t, Config{}, false, h, func(peer *testPeer) {
		s := peer.sender()
		peer.write(0, &amqp.Detach{Closed: true})
		peer.wantIdle()
		if s.Pending() || s.Credit() != 0 {
			t.Error("still alive")
		}
		// The peer may reuse the handle and even the name.
		h.onDetached = nil
		peer.write(0, attach(amqp.RoleReceiver, 0, "l"))
		if a := next[*amqp.Attach](peer); a.Handle != 1 {
			t.Errorf("got %s", show(a))
		}
		if !s.Detach(true, amqp.Errorf(amqp.ErrCondInternalError, "could not delete")) || s.Detach(true, nil) {
			t.Error("detach")
		}
		peer.want(0, &amqp.Detach{Handle: 0, Closed: true, Error: amqp.Errorf(amqp.ErrCondInternalError, "could not delete")})
		h.clearCalls()
		peer.write(0, &amqp.Detach{Closed: true})
		peer.want(0, &amqp.Detach{Handle: 1, Closed: true})
		h.wantCalls("detached l closed true err - response false lost false")
		if n := peer.c.Stats().Links; n != 0 {
			t.Errorf("%d links", n)
		}
	})
}

// go-amqp may send a flow after its detach, when a final settlement frees credit.
func TestFlowAfterDetachIsIgnored(t *testing.T) {
	h := &recorder{onDetached: func(l Link, _ Detached) { l.HoldDetach() }}
	runScript(t, Config{}, false, h, func(peer *testPeer) {
		s := peer.sender()
		flow := credits(0, 0, 5)
		h.clearCalls()
		peer.write(0, &amqp.Detach{Closed: true})
		peer.write(0, flow)
		peer.wantIdle()
		h.wantCalls("detached l closed true err - response false lost false")
		s.Detach(true, nil)
		peer.want(0, &amqp.Detach{Closed: true})
		peer.write(0, flow)
		peer.wantIdle()
		// The handle can be used again.
		h.onDetached = nil
		peer.attachAs(amqp.RoleReceiver, 0, "other")
		peer.write(0, flow)
		peer.wantIdle()
		if n := h.snd[1].Credit(); n != 5 {
			t.Errorf("credit %d on the link that has the handle now", n)
		}
	})
}

func TestCrossingDetachesEndTheLinkOnce(t *testing.T) {
	h := &recorder{}
	runScript(t, Config{}, false, h, func(peer *testPeer) {
		s := peer.sender()
		s.Detach(true, amqp.Errorf(amqp.ErrCondDetachForced, "moved"))
		peer.write(0, &amqp.Detach{Closed: false})
		next[*amqp.Detach](peer)
		h.wantCalls("detached l closed false err - response true lost false")
		peer.wantIdle()
		if n := peer.c.Stats().Links; n != 0 {
			t.Errorf("%d links", n)
		}
	})
}

func TestCrossingEndsEndTheSessionOnce(t *testing.T) {
	h := &recorder{}
	runScript(t, Config{}, false, h, func(peer *testPeer) {
		peer.sender()
		h.sessions[0].End(nil)
		peer.write(0, &amqp.End{})
		peer.want(0, &amqp.End{})
		peer.wantIdle()
		h.wantCalls("detached l closed false err - response false lost true", "ended -")
		if st := peer.c.Stats(); st.Links != 0 || st.Sessions != 0 {
			t.Errorf("%+v", st)
		}
		peer.begin(0)
	})
}

func TestPendingLinkThatThePeerDetachesCannotBeAccepted(t *testing.T) {
	h := &recorder{}
	var l Link
	h.onAttached = func(x Link) { l = x }
	runScript(t, Config{}, false, h, func(peer *testPeer) {
		peer.helloSession()
		peer.write(0, attach(amqp.RoleReceiver, 0, "l"))
		peer.write(0, &amqp.Detach{Closed: true})
		if a := next[*amqp.Attach](peer); a.Source != nil {
			t.Errorf("got %s", show(a))
		}
		peer.want(0, &amqp.Detach{Closed: true})
		if l.(*Sender).Accept(l.AttachResponse()) {
			t.Error("Accept of a detached link returned true")
		}
		h.wantCalls("opened them", "begun", "attached l", "detached l closed true err - response false lost false")
		peer.wantIdle()
	})
}

func TestLinkCanBeDetachedBeforeTheAttachResponse(t *testing.T) {
	h := &recorder{}
	runScript(t, Config{}, false, h, func(peer *testPeer) {
		peer.helloSession()
		h.clearCalls()
		s, err := h.sessions[0].NewSender(amqp.Attach{Name: "out", Target: &amqp.Target{}}, nil)
		if err != nil {
			t.Fatal(err)
		}
		next[*amqp.Attach](peer)
		s.Detach(true, nil)
		peer.want(0, &amqp.Detach{Closed: true})
		peer.write(0, attach(amqp.RoleReceiver, 0, "out"))
		peer.write(0, &amqp.Detach{Closed: true})
		h.wantCalls("detached out closed true err - response true lost false")
		peer.wantIdle()
	})
}

func TestIncompleteUnsettledMapForbidsNewDeliveries(t *testing.T) {
	h := &recorder{}
	runScript(t, Config{}, false, h, func(peer *testPeer) {
		peer.helloSession()
		a := attach(amqp.RoleReceiver, 0, "l")
		a.Unsettled, a.IncompleteUnsettled = []amqp.UnsettledDelivery{{Tag: []byte{1}}}, true
		peer.write(0, a)
		next[*amqp.Attach](peer)
		peer.write(0, credits(0, 0, 10))
		peer.wantIdle()
		if _, err := h.snd[0].Send(&Outgoing{}, nil); err != ErrNoCredit || h.snd[0].Credit() != 0 {
			t.Errorf("got %v, credit %d", err, h.snd[0].Credit())
		}
	})
}

func TestLinksAndSessionsBeyondMaxAttachBytesAreRefused(t *testing.T) {
	runScript(t, Config{MaxAttachBytes: 10_000}, false, &recorder{}, func(peer *testPeer) {
		peer.helloSession()
		a := attach(amqp.RoleReceiver, 0, "l")
		a.Properties = map[amqp.Symbol]any{"x": make([]byte, 3000)}
		// One such link at a time is always allowed; four at once are not.
		for range 5 {
			peer.write(0, a)
			next[*amqp.Attach](peer)
			peer.write(0, &amqp.Detach{Closed: true})
			next[*amqp.Detach](peer)
		}
		for i := range uint32(3) {
			a.Handle, a.Name = i, string(rune('a'+i))
			peer.write(0, a)
			next[*amqp.Attach](peer)
		}
		a.Handle, a.Name = 3, "d"
		refused := func() {
			t.Helper()
			peer.write(0, a)
			if response := next[*amqp.Attach](peer); response.Source != nil {
				t.Errorf("got %s", show(response))
			}
			if d := next[*amqp.Detach](peer); condition(d.Error) != string(amqp.ErrCondResourceLimitExceeded) || !d.Closed {
				t.Errorf("got %v", d.Error)
			}
		}
		for range 200 { // refusals do not accumulate
			refused()
			peer.write(0, &amqp.Detach{Handle: 3, Closed: true})
		}
		for i := range uint32(3) {
			a.Handle, a.Name = 3+i, strings.Repeat(string(rune('x'+i)), 20<<10)
			refused()
		}
		a.Handle, a.Name = 6, strings.Repeat("w", 20<<10)
		peer.write(0, a)
		if e := next[*amqp.End](peer); condition(e.Error) != string(amqp.ErrCondResourceLimitExceeded) {
			t.Errorf("got %v", e.Error)
		}
		peer.write(0, &amqp.End{})
		synctest.Wait()
		if peer.c.charges.attachBytes > 200 || peer.c.sessions.refusedLinks != 0 || peer.c.sessions.links != 0 {
			t.Errorf("%d bytes counted, %d links refused of %d", peer.c.charges.attachBytes, peer.c.sessions.refusedLinks, peer.c.sessions.links)
		}
		b := &amqp.Begin{HandleMax: 1, Properties: map[amqp.Symbol]any{"x": make([]byte, 6000)}}
		peer.write(1, b)
		next[*amqp.Begin](peer)
		peer.write(1, &amqp.End{})
		next[*amqp.End](peer)
		peer.write(1, b)
		next[*amqp.Begin](peer)
		for range 5 { // the peer may retry, and its other sessions survive
			peer.write(2, b)
			next[*amqp.Begin](peer)
			if e := next[*amqp.End](peer); condition(e.Error) != string(amqp.ErrCondResourceLimitExceeded) {
				t.Errorf("got %v", e.Error)
			}
			peer.write(2, &amqp.End{})
		}
		peer.write(1, attach(amqp.RoleReceiver, 0, "l"))
		next[*amqp.Attach](peer)
	})
}

// inflating returns a map that takes n bytes on the wire and 40 times as many in memory.
func inflating(n int) map[amqp.Symbol]any {
	list := make([]any, n)
	for i := range list {
		list[i] = []any{}
	}
	return map[amqp.Symbol]any{"x": list}
}

// Retained frames are charged by their decoded size, not their encoded size.
func TestG07DecodedFrameSizeIsBounded(t *testing.T) {
	user, h := chargedUser(t, 1<<30, 1<<30)
	runScript(t, Config{}, false, h, func(peer *testPeer) {
		peer.helloSession()
		a := attach(amqp.RoleReceiver, 0, "l")
		a.Properties = inflating(40_000) // 1.6 MB in memory
		for i := range uint32(4) {
			a.Handle, a.Name = i, string(rune('a'+i))
			peer.write(0, a)
			response := next[*amqp.Attach](peer)
			if refused := response.Source == nil; refused != (i >= 2) {
				t.Errorf("attach %d: %s", i, show(response))
			} else if refused {
				next[*amqp.Detach](peer)
			}
		}
		peer.skip()
		if used := user.Held(account.ConnectionMemory); used < 3<<20 || used > 4<<20 {
			t.Errorf("%d bytes counted", used)
		}
		peer.write(1, &amqp.Begin{HandleMax: 1, Properties: inflating(40_000)})
		next[*amqp.Begin](peer)
		if e := next[*amqp.End](peer); condition(e.Error) != string(amqp.ErrCondResourceLimitExceeded) {
			t.Errorf("got %v", e.Error)
		}
		if after := user.Held(account.ConnectionMemory); after > 4<<20 {
			t.Errorf("%d bytes counted", after)
		}
	})
}

// The attach frames of all connections together must leave memory for messages.
func TestG07FramesOfAllConnectionsAreBounded(t *testing.T) {
	_, h := chargedUser(t, 1<<20, 1<<20)
	runScript(t, Config{}, false, h, func(peer *testPeer) {
		peer.helloSession()
		a := attach(amqp.RoleReceiver, 0, "l")
		a.Properties = inflating(20_000) // 0.8 MB
		peer.write(0, a)
		if response := next[*amqp.Attach](peer); response.Source == nil {
			t.Errorf("got %s", show(response))
		}
		a.Handle, a.Name = 1, "m"
		for range 2 {
			peer.write(0, a)
			if response := next[*amqp.Attach](peer); response.Source != nil {
				t.Errorf("got %s", show(response))
			}
			if d := next[*amqp.Detach](peer); condition(d.Error) != string(amqp.ErrCondResourceLimitExceeded) {
				t.Errorf("got %v", d.Error)
			}
			peer.write(0, &amqp.Detach{Handle: 1, Closed: true})
		}
		peer.write(0, &amqp.Detach{Closed: true})
		next[*amqp.Detach](peer)
		peer.write(0, a)
		if response := next[*amqp.Attach](peer); response.Source == nil {
			t.Errorf("got %s", show(response))
		}
	})
}

func TestG07OversizedOpenClosesTheConnection(t *testing.T) {
	for name, o := range map[string]*amqp.Open{
		"large in memory":   {ContainerID: "them", ChannelMax: 1, Properties: inflating(3000)},
		"large on the wire": {ContainerID: strings.Repeat("x", 65_000), Hostname: strings.Repeat("y", 1000), ChannelMax: 1},
	} {
		runScript(t, Config{MaxFrameSize: 1 << 20}, false, &recorder{}, func(peer *testPeer) {
			peer.hello(o)
			if cl := next[*amqp.Close](peer); condition(cl.Error) != string(amqp.ErrCondResourceLimitExceeded) {
				t.Errorf("%s: got %v", name, cl.Error)
			}
		})
	}
}

func TestFailedLinkCanBeAttachedAgainWithAnUnsettledMap(t *testing.T) {
	h := &recorder{}
	runScript(t, Config{}, false, h, func(peer *testPeer) {
		s := peer.sender()
		s.Detach(true, amqp.Errorf(amqp.ErrCondDetachForced, ""))
		next[*amqp.Detach](peer)
		a := attach(amqp.RoleReceiver, 1, "l")
		a.Unsettled = []amqp.UnsettledDelivery{}
		peer.write(0, a)
		next[*amqp.Attach](peer)
		peer.write(0, &amqp.Detach{Closed: true})
		peer.wantIdle()
		if n := peer.c.Stats().Links; n != 1 {
			t.Errorf("%d links", n)
		}
	})
}

func TestInitialDeliveryCountIsRequired(t *testing.T) {
	h := &recorder{}
	runScript(t, Config{}, false, h, func(peer *testPeer) {
		peer.helloSession()
		h.clearCalls()
		a := attach(amqp.RoleSender, 0, "l")
		a.InitialDeliveryCount = amqp.Optional[uint32]{}
		peer.write(0, a)
		if response := next[*amqp.Attach](peer); response.Target != nil {
			t.Errorf("got %s", show(response))
		}
		if d := next[*amqp.Detach](peer); condition(d.Error) != string(amqp.ErrCondInvalidField) || !d.Closed {
			t.Errorf("got %s", show(d))
		}
		peer.write(0, &amqp.Detach{Closed: true})
		h.wantCalls()
		if n := peer.c.Stats().Links; n != 0 {
			t.Errorf("%d links", n)
		}
	})
}

// openMinFrames sets up a connection and session with a peer whose max-frame-size is 512.
func (peer *testPeer) openMinFrames() {
	peer.t.Helper()
	peer.hello(&amqp.Open{ContainerID: "them", MaxFrameSize: amqp.MinMaxFrameSize})
	peer.begin(0)
	peer.h.clearCalls()
}

// 2.4.1: a peer may accept only 512-byte frames. An attach response then omits its optional fields.
func TestOversizedAttachIsTrimmed(t *testing.T) {
	type properties = map[amqp.Symbol]any
	big := make([]byte, 600)
	for _, c := range []struct {
		name   string
		answer func(a *amqp.Attach)
		want   func(a *amqp.Attach)
	}{
		{"Posthouse properties", func(a *amqp.Attach) {
			a.Properties = properties{"posthouse:backlog": big, "theirs": "x"}
		}, func(a *amqp.Attach) { a.Properties = properties{"theirs": "x"} }},
		{"all properties", func(a *amqp.Attach) {
			a.Properties = properties{"posthouse:backlog": uint64(1), "theirs": big}
			a.OfferedCapabilities = []amqp.Symbol{"topic"}
		}, func(a *amqp.Attach) { a.OfferedCapabilities = []amqp.Symbol{"topic"} }},
		{"many properties", func(a *amqp.Attach) {
			a.Properties = properties{}
			for i := range 100 {
				a.Properties[amqp.Symbol(fmt.Sprintf("posthouse:%d", i))] = uint64(i)
			}
		}, func(a *amqp.Attach) {}},
		{"link capabilities", func(a *amqp.Attach) {
			a.OfferedCapabilities = []amqp.Symbol{amqp.Symbol(big)}
		}, func(a *amqp.Attach) {}},
		{"terminus capabilities", func(a *amqp.Attach) {
			source := *a.Source
			source.Capabilities = []amqp.Symbol{amqp.Symbol(big)}
			a.Source = &source
		}, func(a *amqp.Attach) {}},
	} {
		t.Run(c.name, func(t *testing.T) {
			h := &recorder{}
			var given, original amqp.Attach
			h.onAttached = func(l Link) {
				given = l.AttachResponse()
				c.answer(&given)
				original = given
				l.(*Sender).Accept(given)
			}
			runScript(t, Config{}, false, h, func(peer *testPeer) {
				peer.openMinFrames()
				a := attach(amqp.RoleReceiver, 3, "l")
				peer.write(0, a)
				want := *a
				want.Handle, want.Role, want.InitialDeliveryCount = 0, amqp.RoleSender, some(0)
				c.want(&want)
				peer.want(0, &want)
				peer.write(0, credits(3, 0, 1))
				synctest.Wait()
				peer.send(h.snd[0], "x", true)
				peer.wantTransfer(0, "x")
				peer.wantIdle()
				if !reflect.DeepEqual(given, original) {
					t.Error("the engine modified the handler's attach")
				}
			})
		})
	}
}

func TestAttachResponseThatDoesNotFitRefusesTheLink(t *testing.T) {
	for _, role := range []amqp.Role{amqp.RoleSender, amqp.RoleReceiver} {
		h := &recorder{}
		h.onAttached = func(l Link) {
			a := l.AttachResponse()
			long := strings.Repeat("x", 600)
			a.Source, a.Target = &amqp.Source{Address: long}, &amqp.Target{Address: long}
			switch l := l.(type) {
			case *Sender:
				l.Accept(a)
			case *Receiver:
				l.Accept(a, 10)
			}
		}
		runScript(t, Config{}, false, h, func(peer *testPeer) {
			peer.openMinFrames()
			peer.write(0, attach(role, 0, "l"))
			if a := next[*amqp.Attach](peer); a.Source != nil || a.Target != nil || a.Name != "l" {
				t.Errorf("got %s", show(a))
			}
			if d := next[*amqp.Detach](peer); condition(d.Error) != string(amqp.ErrCondFrameSizeTooSmall) || !d.Closed {
				t.Errorf("got %v", d.Error)
			}
			peer.write(0, &amqp.Detach{Closed: true})
			h.wantCalls("attached l", "detached l closed true err - response true lost false")
			// The session is still usable.
			h.onAttached = nil
			peer.attachAs(amqp.RoleReceiver, 0, "other")
			peer.wantIdle()
			if n := peer.c.Stats().Links; n != 1 {
				t.Errorf("%d links", n)
			}
		})
	}
}

// If the name does not fit in the peer's frames, not even a refusal can be sent.
func TestLinkNameThatDoesNotFitEndsTheSession(t *testing.T) {
	runScript(t, Config{}, false, &recorder{}, func(peer *testPeer) {
		peer.openMinFrames()
		peer.write(0, attach(amqp.RoleReceiver, 0, strings.Repeat("l", 600)))
		if e := next[*amqp.End](peer); condition(e.Error) != string(amqp.ErrCondFrameSizeTooSmall) {
			t.Errorf("got %v", e.Error)
		}
		peer.write(0, &amqp.End{})
		peer.wantIdle()
	})
}

// A local link whose attach does not fit fails without sending anything.
func TestLocalAttachThatDoesNotFitFailsWithoutBeingSent(t *testing.T) {
	h := &recorder{}
	runScript(t, Config{}, false, h, func(peer *testPeer) {
		peer.openMinFrames()
		for _, name := range []string{strings.Repeat("l", 600), "l"} {
			if _, err := h.sessions[0].NewReceiver(amqp.Attach{Name: name, Source: &amqp.Source{},
				Properties: map[amqp.Symbol]any{"x": make([]byte, 600)}}, 10, nil); err != nil {
				t.Fatal(err)
			}
		}
		if a := next[*amqp.Attach](peer); a.Name != "l" {
			t.Errorf("got %s", show(a))
		}
		peer.wantIdle()
		h.wantCalls("detached " + strings.Repeat("l", 600) + " closed false err amqp:frame-size-too-small response false lost true")
		if n := peer.c.Stats().Links; n != 1 {
			t.Errorf("%d links", n)
		}
	})
}

func TestLongErrorsAreShortened(t *testing.T) {
	h := &recorder{credit: 10}
	long := amqp.Errorf(amqp.ErrCondNotAllowed, "%0600d", 1)
	long.Info = map[amqp.Symbol]any{"detail": make([]byte, 600)}
	runScript(t, Config{}, false, h, func(peer *testPeer) {
		peer.hello(&amqp.Open{ContainerID: "them", MaxFrameSize: 512})
		peer.begin(0)
		peer.attachAs(amqp.RoleSender, 0, "l")
		next[*amqp.Flow](peer)
		peer.write(0, transfer(0), 'x')
		h.clearCalls()
		r := h.rcv[0]
		r.Settle(h.refs[0], amqp.Rejected{Error: long}, nil)
		d := next[*amqp.Disposition](peer)
		if e := d.State.(amqp.Rejected).Error; e == nil || e.Condition != long.Condition || !d.Settled {
			t.Errorf("got %s", show(d))
		}
		r.Detach(true, long)
		if d := next[*amqp.Detach](peer); condition(d.Error) != string(long.Condition) {
			t.Errorf("got %s", show(d))
		}
		h.sessions[0].End(long)
		if e := next[*amqp.End](peer); condition(e.Error) != string(long.Condition) {
			t.Errorf("got %s", show(e))
		}
		peer.c.Close(long)
		if cl := next[*amqp.Close](peer); condition(cl.Error) != string(long.Condition) {
			t.Errorf("got %s", show(cl))
		}
		if len(long.Info) != 1 {
			t.Error("the caller's error was changed")
		}
	})
}

func TestNewSessionReusesTheLowestFreeChannel(t *testing.T) {
	h := &recorder{}
	runScript(t, Config{ChannelMax: 3}, false, h, func(peer *testPeer) {
		peer.hello(&amqp.Open{ContainerID: "them", ChannelMax: 3})
		for i := range uint16(4) {
			peer.begin(3 - i)
		}
		// The lowest free channel is reused.
		peer.write(2, &amqp.End{})
		if f := peer.next(); f.channel != 1 {
			t.Errorf("end on channel %d", f.channel)
		}
		peer.write(2, &amqp.Begin{HandleMax: 1})
		if f := peer.next(); f.channel != 1 {
			t.Errorf("begin on channel %d", f.channel)
		}
	})
}

func TestDispositionsReachAllLinksOfASession(t *testing.T) {
	h := &recorder{}
	runScript(t, Config{}, false, h, func(peer *testPeer) {
		peer.helloSession()
		for i := range uint32(3) {
			peer.attachAs(amqp.RoleReceiver, i, string(rune('a'+i)))
			peer.write(0, credits(i, 0, 10))
		}
		h.clearCalls()
		for range 2 {
			for i, s := range h.snd {
				peer.send(s, string(rune('a'+i)), false)
			}
		}
		for range 6 {
			next[*amqp.Transfer](peer)
		}
		peer.write(0, &amqp.Disposition{Role: amqp.RoleReceiver, First: 1, Last: 4, Settled: true, State: amqp.Accepted{}})
		h.wantCalls(
			"outcome b amqp.Accepted final true lost false sent true", "outcome c amqp.Accepted final true lost false sent true",
			"outcome a amqp.Accepted final true lost false sent true", "outcome b amqp.Accepted final true lost false sent true",
		)
	})
}

func TestPeersLimitsEndEarlierSessionsAndLinksBeyondThem(t *testing.T) {
	h := &recorder{}
	runScript(t, Config{}, true, h, func(peer *testPeer) {
		peer.wantHeader(amqp.HeaderAMQP)
		first, err := peer.c.Begin()
		if err != nil {
			t.Fatal(err)
		}
		second, err := peer.c.Begin()
		if err != nil {
			t.Fatal(err)
		}
		if _, err := second.NewSender(amqp.Attach{Name: "x"}, nil); err != nil {
			t.Fatal(err)
		}
		for _, name := range []string{"a", "b"} {
			if _, err := first.NewReceiver(amqp.Attach{Name: name, Source: &amqp.Source{}}, 1, name); err != nil {
				t.Fatal(err)
			}
		}
		peer.writeBytes(amqp.HeaderAMQP.Append(nil))
		next[*amqp.Open](peer)
		peer.write(0, &amqp.Open{ContainerID: "them", ChannelMax: 0})
		h.wantCalls("opened them", "detached x closed false err amqp:resource-limit-exceeded response false lost true",
			"ended amqp:resource-limit-exceeded")
		next[*amqp.Begin](peer)
		peer.write(0, &amqp.Begin{RemoteChannel: amqp.Some(uint16(0)), HandleMax: 0})
		h.wantCalls("begun", "detached b closed false err amqp:resource-limit-exceeded response false lost true")
		if a := next[*amqp.Attach](peer); a.Name != "a" {
			t.Errorf("got %s", show(a))
		}
		peer.wantIdle()
		if st := peer.c.Stats(); st.Sessions != 1 || st.Links != 1 {
			t.Errorf("%+v", st)
		}
		if _, err := second.NewSender(amqp.Attach{Name: "y"}, nil); err != ErrClosed {
			t.Errorf("got %v", err)
		}
		// The freed channel and handle are above the peer's limits, so they cannot be reused.
		if _, err := peer.c.Begin(); err != ErrLimit {
			t.Errorf("another session: %v", err)
		}
		if _, err := first.NewSender(amqp.Attach{Name: "y"}, nil); err != ErrLimit {
			t.Errorf("another link: %v", err)
		}
		second.End(nil)
		peer.wantIdle()
	})
}

func TestBaseHandlerRefusesLinksReleasesMessagesAndDrains(t *testing.T) {
	// A handler that only accepts links gets BaseHandler's behavior for everything else.
	runScriptHandler(t, &acceptingHandler{}, func(peer *testPeer) {
		peer.helloSession()
		peer.attachAs(amqp.RoleSender, 0, "in")
		next[*amqp.Flow](peer)
		peer.write(0, transfer(0), 'x')
		peer.want(0, &amqp.Disposition{Role: amqp.RoleReceiver, Settled: true, State: amqp.Released{}})
		peer.attachAs(amqp.RoleReceiver, 1, "out")
		f := credits(1, 0, 3)
		f.Drain = true
		peer.write(0, f)
		if f := next[*amqp.Flow](peer); f.DeliveryCount != some(3) || !f.Drain {
			t.Errorf("got %s", show(f))
		}
		peer.write(0, &amqp.Detach{Handle: 0})
		next[*amqp.Detach](peer)
	})
	runScriptHandler(t, BaseHandler{}, func(peer *testPeer) {
		peer.helloSession()
		peer.attachAs(amqp.RoleSender, 0, "in")
		if d := next[*amqp.Detach](peer); condition(d.Error) != string(amqp.ErrCondNotImplemented) {
			t.Errorf("got %v", d.Error)
		}
	})
}

type acceptingHandler struct{ BaseHandler }

func (*acceptingHandler) Attached(l Link) {
	switch l := l.(type) {
	case *Sender:
		l.Accept(l.AttachResponse())
	case *Receiver:
		l.Accept(l.AttachResponse(), 5)
	}
}
