package endpoint

import (
	"fmt"
	"reflect"
	"strings"
	"testing"
	"testing/synctest"

	"github.com/posthouse/posthouse/router/amqp"
)

func TestRefuse(t *testing.T) {
	for _, role := range []amqp.Role{amqp.RoleSender, amqp.RoleReceiver} {
		h := &recorder{}
		var refused Link
		h.onAttached = func(l Link) { refused = l }
		converse(t, Config{}, false, h, func(tk *talk) {
			tk.helloSession()
			a := attach(role, 4, "l")
			tk.say(0, a)
			tk.wantIdle() // until somebody answers
			if !refused.Pending() {
				t.Error("not pending")
			}
			if !refused.Refuse(amqp.Errorf(amqp.ErrCondNotFound, "no such address")) || refused.Refuse(nil) || refused.Pending() {
				t.Error("refuse")
			}
			response := next[*amqp.Attach](tk)
			if (response.Source != nil) != (role == amqp.RoleSender) || (response.Target != nil) != (role == amqp.RoleReceiver) {
				t.Errorf("got %s", show(response))
			}
			tk.want(0, &amqp.Detach{Closed: true, Error: amqp.Errorf(amqp.ErrCondNotFound, "no such address")})
			h.forget()
			tk.say(0, &amqp.Detach{Handle: 4, Closed: true})
			h.wantCalls("detached l closed true err - answer true lost false")
			// Handle and name are free again.
			h.onAttached = nil
			tk.attachAs(role, 4, "l")
			if n := tk.c.Stats().Links; n != 1 {
				t.Errorf("%d links", n)
			}
		})
	}
}

func TestWeAreRefused(t *testing.T) {
	h := &recorder{}
	converse(t, Config{}, false, h, func(tk *talk) {
		tk.helloSession()
		h.forget()
		s := h.sessions[0]
		if _, err := s.NewReceiver(amqp.Attach{Name: "in", Source: &amqp.Source{Address: "x"}, Target: &amqp.Target{}}, 10, "data"); err != nil {
			t.Fatal(err)
		}
		next[*amqp.Attach](tk)
		response := attach(amqp.RoleSender, 0, "in")
		response.Source = nil
		tk.say(0, response)
		h.wantCalls()
		tk.skipFlows()
		tk.say(0, &amqp.Detach{Closed: true, Error: amqp.Errorf(amqp.ErrCondNotFound, "")})
		h.wantCalls("detached in closed true err amqp:not-found answer false lost false")
		tk.want(0, &amqp.Detach{Closed: true})
		tk.wantIdle()
	})
}

func TestDetachIsAnsweredInKind(t *testing.T) {
	for _, closed := range []bool{false, true} {
		h := &recorder{}
		converse(t, Config{}, false, h, func(tk *talk) {
			tk.sender()
			tk.say(0, &amqp.Detach{Closed: closed})
			tk.want(0, &amqp.Detach{Closed: closed})
			tk.wantIdle()
		})
	}
}

// A link that the peer has detached leaves its name to the next one at once, also when its detach is not answered yet: the
// answer goes out before the attach.
func TestAttachAgainWhenDetached(t *testing.T) {
	h := &recorder{}
	in := amqp.Attach{Name: "in", Source: &amqp.Source{Address: "x"}, Target: &amqp.Target{}}
	h.onDetached = func(l Link, d Detached) {
		h.onDetached = nil
		if _, err := l.Session().NewReceiver(in, 1, nil); err != nil {
			t.Errorf("attach again: %v", err)
		}
	}
	converse(t, Config{}, false, h, func(tk *talk) {
		tk.helloSession()
		h.forget()
		if _, err := h.sessions[0].NewReceiver(in, 1, nil); err != nil {
			t.Fatal(err)
		}
		next[*amqp.Attach](tk)
		tk.say(0, attach(amqp.RoleSender, 0, "in"))
		tk.skipFlows()
		tk.say(0, &amqp.Detach{Closed: true})
		tk.want(0, &amqp.Detach{Closed: true})
		if a := next[*amqp.Attach](tk); a.Name != "in" || a.Handle != 1 {
			t.Errorf("got %s", show(a))
		}
		tk.wantIdle()
	})
}

func TestHeldDetach(t *testing.T) {
	h := &recorder{}
	h.onDetached = func(l Link, d Detached) { l.HoldDetach() }
	converse(t, Config{}, false, h, func(tk *talk) {
		s := tk.sender()
		tk.say(0, &amqp.Detach{Closed: true})
		tk.wantIdle()
		if s.Pending() || s.Credit() != 0 {
			t.Error("still alive")
		}
		// The peer may use the handle again, even the name.
		h.onDetached = nil
		tk.say(0, attach(amqp.RoleReceiver, 0, "l"))
		if a := next[*amqp.Attach](tk); a.Handle != 1 {
			t.Errorf("got %s", show(a))
		}
		if !s.Detach(true, amqp.Errorf(amqp.ErrCondInternalError, "could not delete")) || s.Detach(true, nil) {
			t.Error("detach")
		}
		tk.want(0, &amqp.Detach{Handle: 0, Closed: true, Error: amqp.Errorf(amqp.ErrCondInternalError, "could not delete")})
		h.forget()
		tk.say(0, &amqp.Detach{Closed: true})
		tk.want(0, &amqp.Detach{Handle: 1, Closed: true})
		h.wantCalls("detached l closed true err - answer false lost false")
		if n := tk.c.Stats().Links; n != 0 {
			t.Errorf("%d links", n)
		}
	})
}

// go-amqp may send a flow behind its detach: what it settled last gives it credit to tell of while it closes.
func TestFlowBehindDetach(t *testing.T) {
	h := &recorder{onDetached: func(l Link, _ Detached) { l.HoldDetach() }}
	converse(t, Config{}, false, h, func(tk *talk) {
		s := tk.sender()
		flow := credits(0, 0, 5)
		h.forget()
		tk.say(0, &amqp.Detach{Closed: true})
		tk.say(0, flow)
		tk.wantIdle()
		h.wantCalls("detached l closed true err - answer false lost false")
		s.Detach(true, nil)
		tk.want(0, &amqp.Detach{Closed: true})
		tk.say(0, flow)
		tk.wantIdle()
		// The handle can be used again.
		h.onDetached = nil
		tk.attachAs(amqp.RoleReceiver, 0, "other")
		tk.say(0, flow)
		tk.wantIdle()
		if n := h.snd[1].Credit(); n != 5 {
			t.Errorf("credit %d on the link that has the handle now", n)
		}
	})
}

func TestDetachesCross(t *testing.T) {
	h := &recorder{}
	converse(t, Config{}, false, h, func(tk *talk) {
		s := tk.sender()
		s.Detach(true, amqp.Errorf(amqp.ErrCondDetachForced, "moved"))
		tk.say(0, &amqp.Detach{Closed: false})
		next[*amqp.Detach](tk)
		h.wantCalls("detached l closed false err - answer true lost false")
		tk.wantIdle()
		if n := tk.c.Stats().Links; n != 0 {
			t.Errorf("%d links", n)
		}
	})
}

func TestEndsCross(t *testing.T) {
	h := &recorder{}
	converse(t, Config{}, false, h, func(tk *talk) {
		tk.sender()
		h.sessions[0].End(nil)
		tk.say(0, &amqp.End{})
		tk.want(0, &amqp.End{})
		tk.wantIdle()
		h.wantCalls("detached l closed false err - answer false lost true", "ended -")
		if st := tk.c.Stats(); st.Links != 0 || st.Sessions != 0 {
			t.Errorf("%+v", st)
		}
		tk.begin(0)
	})
}

func TestDetachBeforeTheAttachIsAnswered(t *testing.T) {
	h := &recorder{}
	var l Link
	h.onAttached = func(x Link) { l = x }
	converse(t, Config{}, false, h, func(tk *talk) {
		tk.helloSession()
		tk.say(0, attach(amqp.RoleReceiver, 0, "l"))
		tk.say(0, &amqp.Detach{Closed: true})
		if a := next[*amqp.Attach](tk); a.Source != nil {
			t.Errorf("got %s", show(a))
		}
		tk.want(0, &amqp.Detach{Closed: true})
		if l.(*Sender).Accept(l.AttachResponse()) {
			t.Error("accepted what is gone")
		}
		h.wantCalls("opened them", "begun", "attached l", "detached l closed true err - answer false lost false")
		tk.wantIdle()
	})
}

func TestWeDetachBeforeOurAttachIsAnswered(t *testing.T) {
	h := &recorder{}
	converse(t, Config{}, false, h, func(tk *talk) {
		tk.helloSession()
		h.forget()
		s, err := h.sessions[0].NewSender(amqp.Attach{Name: "out", Target: &amqp.Target{}}, nil)
		if err != nil {
			t.Fatal(err)
		}
		next[*amqp.Attach](tk)
		s.Detach(true, nil)
		tk.want(0, &amqp.Detach{Closed: true})
		tk.say(0, attach(amqp.RoleReceiver, 0, "out"))
		tk.say(0, &amqp.Detach{Closed: true})
		h.wantCalls("detached out closed true err - answer true lost false")
		tk.wantIdle()
	})
}

func TestUnsettledMapIsAnsweredByAnEmptyOne(t *testing.T) {
	h := &recorder{credit: 1}
	converse(t, Config{}, false, h, func(tk *talk) {
		tk.helloSession()
		a := attach(amqp.RoleSender, 0, "l")
		a.Unsettled = []amqp.UnsettledDelivery{{Tag: []byte{1}, State: amqp.Accepted{}}}
		tk.say(0, a)
		if response := next[*amqp.Attach](tk); response.Unsettled == nil || len(response.Unsettled) != 0 {
			t.Errorf("got %s", show(response))
		}
	})
}

func TestNothingNewForAnIncompleteUnsettledMap(t *testing.T) {
	h := &recorder{}
	converse(t, Config{}, false, h, func(tk *talk) {
		tk.helloSession()
		a := attach(amqp.RoleReceiver, 0, "l")
		a.Unsettled, a.IncompleteUnsettled = []amqp.UnsettledDelivery{{Tag: []byte{1}}}, true
		tk.say(0, a)
		next[*amqp.Attach](tk)
		tk.say(0, credits(0, 0, 10))
		tk.wantIdle()
		if _, err := h.snd[0].Send(&Outgoing{}, nil); err != ErrNoCredit || h.snd[0].Credit() != 0 {
			t.Errorf("got %v, credit %d", err, h.snd[0].Credit())
		}
	})
}

func TestFramesThatAreKeptAreBounded(t *testing.T) {
	converse(t, Config{MaxAttachBytes: 10_000}, false, &recorder{}, func(tk *talk) {
		tk.helloSession()
		a := attach(amqp.RoleReceiver, 0, "l")
		a.Properties = map[amqp.Symbol]any{"x": make([]byte, 3000)}
		// One at a time is fine for ever, four at once are not.
		for range 5 {
			tk.say(0, a)
			next[*amqp.Attach](tk)
			tk.say(0, &amqp.Detach{Closed: true})
			next[*amqp.Detach](tk)
		}
		for i := range uint32(3) {
			a.Handle, a.Name = i, string(rune('a'+i))
			tk.say(0, a)
			next[*amqp.Attach](tk)
		}
		a.Handle, a.Name = 3, "d"
		refused := func() {
			t.Helper()
			tk.say(0, a)
			if response := next[*amqp.Attach](tk); response.Source != nil {
				t.Errorf("got %s", show(response))
			}
			if d := next[*amqp.Detach](tk); condition(d.Error) != string(amqp.ErrCondResourceLimitExceeded) || !d.Closed {
				t.Errorf("got %v", d.Error)
			}
		}
		for range 200 { // as often as it likes
			refused()
			tk.say(0, &amqp.Detach{Handle: 3, Closed: true})
		}
		for i := range uint32(3) {
			a.Handle, a.Name = 3+i, strings.Repeat(string(rune('x'+i)), 20<<10)
			refused()
		}
		a.Handle, a.Name = 6, strings.Repeat("w", 20<<10)
		tk.say(0, a)
		if e := next[*amqp.End](tk); condition(e.Error) != string(amqp.ErrCondResourceLimitExceeded) {
			t.Errorf("got %v", e.Error)
		}
		tk.say(0, &amqp.End{})
		synctest.Wait()
		if tk.c.attachBytes > 200 || tk.c.refusedLinks != 0 || tk.c.links != 0 {
			t.Errorf("%d bytes counted, %d links refused of %d", tk.c.attachBytes, tk.c.refusedLinks, tk.c.links)
		}
		b := &amqp.Begin{HandleMax: 1, Properties: map[amqp.Symbol]any{"x": make([]byte, 6000)}}
		tk.say(1, b)
		next[*amqp.Begin](tk)
		tk.say(1, &amqp.End{})
		next[*amqp.End](tk)
		tk.say(1, b)
		next[*amqp.Begin](tk)
		for range 5 { // it may try again, and its other sessions live on
			tk.say(2, b)
			next[*amqp.Begin](tk)
			if e := next[*amqp.End](tk); condition(e.Error) != string(amqp.ErrCondResourceLimitExceeded) {
				t.Errorf("got %v", e.Error)
			}
			tk.say(2, &amqp.End{})
		}
		tk.say(1, attach(amqp.RoleReceiver, 0, "l"))
		next[*amqp.Attach](tk)
	})
}

// swollen is a value of n bytes on the wire that takes forty times as many in memory.
func swollen(n int) map[amqp.Symbol]any {
	list := make([]any, n)
	for i := range list {
		list[i] = []any{}
	}
	return map[amqp.Symbol]any{"x": list}
}

// What is kept of frames counts as it is in memory, not as it was on the wire.
func TestG07FramesThatSwellAreBounded(t *testing.T) {
	b := NewBudget(1 << 30)
	converse(t, Config{Budget: b}, false, &recorder{}, func(tk *talk) {
		tk.helloSession()
		a := attach(amqp.RoleReceiver, 0, "l")
		a.Properties = swollen(40_000) // 1.6 MB in memory
		for i := range uint32(4) {
			a.Handle, a.Name = i, string(rune('a'+i))
			tk.say(0, a)
			response := next[*amqp.Attach](tk)
			if refused := response.Source == nil; refused != (i >= 2) {
				t.Errorf("attach %d: %s", i, show(response))
			} else if refused {
				next[*amqp.Detach](tk)
			}
		}
		tk.skip()
		if used := b.Used(); used < 3<<20 || used > 4<<20 {
			t.Errorf("%d bytes counted", used)
		}
		tk.say(1, &amqp.Begin{HandleMax: 1, Properties: swollen(40_000)})
		next[*amqp.Begin](tk)
		if e := next[*amqp.End](tk); condition(e.Error) != string(amqp.ErrCondResourceLimitExceeded) {
			t.Errorf("got %v", e.Error)
		}
		if after := b.Used(); after > 4<<20 {
			t.Errorf("%d bytes counted", after)
		}
	})
	if b.Used() != 0 || b.attachBytes.Load() != 0 {
		t.Errorf("%d bytes left, %d of what is kept", b.Used(), b.attachBytes.Load())
	}
}

// All connections together leave room for messages.
func TestG07FramesOfAllConnectionsAreBounded(t *testing.T) {
	b := NewBudget(8 << 20)
	b.chargeAttach(1 << 20) // other connections
	defer b.chargeAttach(-1 << 20)
	h := &recorder{}
	converse(t, Config{Budget: b}, false, h, func(tk *talk) {
		tk.helloSession()
		a := attach(amqp.RoleReceiver, 0, "l")
		a.Properties = swollen(20_000) // 0.8 MB
		tk.say(0, a)
		if response := next[*amqp.Attach](tk); response.Source == nil {
			t.Errorf("got %s", show(response))
		}
		a.Handle, a.Name = 1, "m"
		for range 2 {
			tk.say(0, a)
			if response := next[*amqp.Attach](tk); response.Source != nil {
				t.Errorf("got %s", show(response))
			}
			if d := next[*amqp.Detach](tk); condition(d.Error) != string(amqp.ErrCondResourceLimitExceeded) {
				t.Errorf("got %v", d.Error)
			}
			tk.say(0, &amqp.Detach{Handle: 1, Closed: true})
		}
		tk.say(0, &amqp.Detach{Closed: true})
		next[*amqp.Detach](tk)
		tk.say(0, a)
		if response := next[*amqp.Attach](tk); response.Source == nil {
			t.Errorf("got %s", show(response))
		}
	})
	// A link between nodes is not refused for what others keep.
	b.chargeAttach(8 << 20)
	defer b.chargeAttach(-8 << 20)
	converse(t, Config{Budget: b, Internal: true}, false, h, func(tk *talk) {
		tk.helloSession()
		if response := tk.attachAs(amqp.RoleReceiver, 0, "l"); response.Source == nil {
			t.Errorf("got %s", show(response))
		}
	})
}

func TestG07OpenThatSwells(t *testing.T) {
	for name, o := range map[string]*amqp.Open{
		"large in memory":   {ContainerID: "them", ChannelMax: 1, Properties: swollen(3000)},
		"large on the wire": {ContainerID: strings.Repeat("x", 65_000), Hostname: strings.Repeat("y", 1000), ChannelMax: 1},
	} {
		converse(t, Config{MaxFrameSize: 1 << 20}, false, &recorder{}, func(tk *talk) {
			tk.hello(o)
			if cl := next[*amqp.Close](tk); condition(cl.Error) != string(amqp.ErrCondResourceLimitExceeded) {
				t.Errorf("%s: got %v", name, cl.Error)
			}
		})
	}
}

func TestResumeOfALinkThatWeDetachedWithAnError(t *testing.T) {
	h := &recorder{}
	converse(t, Config{}, false, h, func(tk *talk) {
		s := tk.sender()
		s.Detach(true, amqp.Errorf(amqp.ErrCondDetachForced, ""))
		next[*amqp.Detach](tk)
		a := attach(amqp.RoleReceiver, 1, "l")
		a.Unsettled = []amqp.UnsettledDelivery{}
		tk.say(0, a)
		next[*amqp.Attach](tk)
		tk.say(0, &amqp.Detach{Closed: true})
		tk.wantIdle()
		if n := tk.c.Stats().Links; n != 1 {
			t.Errorf("%d links", n)
		}
	})
}

func TestSenderMustSayItsDeliveryCount(t *testing.T) {
	h := &recorder{}
	converse(t, Config{}, false, h, func(tk *talk) {
		tk.helloSession()
		h.forget()
		a := attach(amqp.RoleSender, 0, "l")
		a.InitialDeliveryCount = amqp.Optional[uint32]{}
		tk.say(0, a)
		if response := next[*amqp.Attach](tk); response.Target != nil {
			t.Errorf("got %s", show(response))
		}
		if d := next[*amqp.Detach](tk); condition(d.Error) != string(amqp.ErrCondInvalidField) || !d.Closed {
			t.Errorf("got %s", show(d))
		}
		tk.say(0, &amqp.Detach{Closed: true})
		h.wantCalls()
		if n := tk.c.Stats().Links; n != 0 {
			t.Errorf("%d links", n)
		}
	})
}

// small opens everything with a peer that takes frames of no more than 512 bytes.
func (tk *talk) small() {
	tk.t.Helper()
	tk.hello(&amqp.Open{ContainerID: "them", MaxFrameSize: amqp.MinMaxFrameSize})
	tk.begin(0)
	tk.h.forget()
}

// 2.4.1: frames of 512 bytes are all that a peer must take. What an answer says beside what the link is goes first.
func TestAttachThatDoesNotFitSaysLess(t *testing.T) {
	type properties = map[amqp.Symbol]any
	big := make([]byte, 600)
	for _, c := range []struct {
		name   string
		answer func(a *amqp.Attach)
		want   func(a *amqp.Attach)
	}{
		{"our own properties", func(a *amqp.Attach) {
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
			var given, asked amqp.Attach
			h.onAttached = func(l Link) {
				given = l.AttachResponse()
				c.answer(&given)
				asked = given
				l.(*Sender).Accept(given)
			}
			converse(t, Config{}, false, h, func(tk *talk) {
				tk.small()
				a := attach(amqp.RoleReceiver, 3, "l")
				tk.say(0, a)
				want := *a
				want.Handle, want.Role, want.InitialDeliveryCount = 0, amqp.RoleSender, some(0)
				c.want(&want)
				tk.want(0, &want)
				tk.say(0, credits(3, 0, 1))
				synctest.Wait()
				tk.send(h.snd[0], "x", true)
				tk.wantTransfer(0, "x")
				tk.wantIdle()
				if !reflect.DeepEqual(given, asked) {
					t.Error("what the handler gave was changed")
				}
			})
		})
	}
}

func TestAttachThatDoesNotFit(t *testing.T) {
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
		converse(t, Config{}, false, h, func(tk *talk) {
			tk.small()
			tk.say(0, attach(role, 0, "l"))
			if a := next[*amqp.Attach](tk); a.Source != nil || a.Target != nil || a.Name != "l" {
				t.Errorf("got %s", show(a))
			}
			if d := next[*amqp.Detach](tk); condition(d.Error) != string(amqp.ErrCondFrameSizeTooSmall) || !d.Closed {
				t.Errorf("got %v", d.Error)
			}
			tk.say(0, &amqp.Detach{Closed: true})
			h.wantCalls("attached l", "detached l closed true err - answer true lost false")
			// Nobody else was touched.
			h.onAttached = nil
			tk.attachAs(amqp.RoleReceiver, 0, "other")
			tk.wantIdle()
			if n := tk.c.Stats().Links; n != 1 {
				t.Errorf("%d links", n)
			}
		})
	}
}

// A name that is too long for the peer's frames can't even be refused.
func TestNameThatDoesNotFit(t *testing.T) {
	converse(t, Config{}, false, &recorder{}, func(tk *talk) {
		tk.small()
		tk.say(0, attach(amqp.RoleReceiver, 0, strings.Repeat("l", 600)))
		if e := next[*amqp.End](tk); condition(e.Error) != string(amqp.ErrCondFrameSizeTooSmall) {
			t.Errorf("got %v", e.Error)
		}
		tk.say(0, &amqp.End{})
		tk.wantIdle()
	})
}

// A link of ours that the peer can't be asked for is gone without a word.
func TestOurAttachThatDoesNotFit(t *testing.T) {
	h := &recorder{}
	converse(t, Config{}, false, h, func(tk *talk) {
		tk.small()
		for _, name := range []string{strings.Repeat("l", 600), "l"} {
			if _, err := h.sessions[0].NewReceiver(amqp.Attach{Name: name, Source: &amqp.Source{}, Properties: map[amqp.Symbol]any{"x": make([]byte, 600)}}, 10, nil); err != nil {
				t.Fatal(err)
			}
		}
		if a := next[*amqp.Attach](tk); a.Name != "l" {
			t.Errorf("got %s", show(a))
		}
		tk.wantIdle()
		h.wantCalls("detached " + strings.Repeat("l", 600) + " closed false err amqp:frame-size-too-small answer false lost true")
		if n := tk.c.Stats().Links; n != 1 {
			t.Errorf("%d links", n)
		}
	})
}

func TestLongErrorsAreShortened(t *testing.T) {
	h := &recorder{credit: 10}
	long := amqp.Errorf(amqp.ErrCondNotAllowed, "%0600d", 1)
	long.Info = map[amqp.Symbol]any{"detail": make([]byte, 600)}
	converse(t, Config{}, false, h, func(tk *talk) {
		tk.hello(&amqp.Open{ContainerID: "them", MaxFrameSize: 512})
		tk.begin(0)
		tk.attachAs(amqp.RoleSender, 0, "l")
		next[*amqp.Flow](tk)
		tk.say(0, transfer(0), 'x')
		h.forget()
		r := h.rcv[0]
		r.Settle(h.refs[0], amqp.Rejected{Error: long}, nil)
		d := next[*amqp.Disposition](tk)
		if e := d.State.(amqp.Rejected).Error; e == nil || e.Condition != long.Condition || !d.Settled {
			t.Errorf("got %s", show(d))
		}
		r.Detach(true, long)
		if d := next[*amqp.Detach](tk); condition(d.Error) != string(long.Condition) {
			t.Errorf("got %s", show(d))
		}
		h.sessions[0].End(long)
		if e := next[*amqp.End](tk); condition(e.Error) != string(long.Condition) {
			t.Errorf("got %s", show(e))
		}
		tk.c.Close(long)
		if cl := next[*amqp.Close](tk); condition(cl.Error) != string(long.Condition) {
			t.Errorf("got %s", show(cl))
		}
		if len(long.Info) != 1 {
			t.Error("the caller's error was changed")
		}
	})
}

func TestManySessions(t *testing.T) {
	h := &recorder{}
	converse(t, Config{ChannelMax: 3}, false, h, func(tk *talk) {
		tk.hello(&amqp.Open{ContainerID: "them", ChannelMax: 3})
		for i := range uint16(4) {
			tk.begin(3 - i)
		}
		// The lowest free channel is used again.
		tk.say(2, &amqp.End{})
		if f := tk.next(); f.channel != 1 {
			t.Errorf("end on channel %d", f.channel)
		}
		tk.say(2, &amqp.Begin{HandleMax: 1})
		if f := tk.next(); f.channel != 1 {
			t.Errorf("begin on channel %d", f.channel)
		}
	})
}

func TestDispositionsReachAllLinksOfASession(t *testing.T) {
	h := &recorder{}
	converse(t, Config{}, false, h, func(tk *talk) {
		tk.helloSession()
		for i := range uint32(3) {
			tk.attachAs(amqp.RoleReceiver, i, string(rune('a'+i)))
			tk.say(0, credits(i, 0, 10))
		}
		h.forget()
		for range 2 {
			for i, s := range h.snd {
				tk.send(s, string(rune('a'+i)), false)
			}
		}
		for range 6 {
			next[*amqp.Transfer](tk)
		}
		tk.say(0, &amqp.Disposition{Role: amqp.RoleReceiver, First: 1, Last: 4, Settled: true, State: amqp.Accepted{}})
		h.wantCalls(
			"outcome b amqp.Accepted final true lost false sent true", "outcome c amqp.Accepted final true lost false sent true",
			"outcome a amqp.Accepted final true lost false sent true", "outcome b amqp.Accepted final true lost false sent true",
		)
	})
}

func TestLimitsOfThePeerThatCameTooLate(t *testing.T) {
	h := &recorder{}
	converse(t, Config{}, true, h, func(tk *talk) {
		tk.wantHeader(amqp.HeaderAMQP)
		first, err := tk.c.Begin()
		if err != nil {
			t.Fatal(err)
		}
		second, err := tk.c.Begin()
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
		tk.bytes(amqp.HeaderAMQP.Append(nil))
		next[*amqp.Open](tk)
		tk.say(0, &amqp.Open{ContainerID: "them", ChannelMax: 0})
		h.wantCalls("opened them", "detached x closed false err amqp:resource-limit-exceeded answer false lost true", "ended amqp:resource-limit-exceeded")
		next[*amqp.Begin](tk)
		tk.say(0, &amqp.Begin{RemoteChannel: amqp.Some(uint16(0)), HandleMax: 0})
		h.wantCalls("begun", "detached b closed false err amqp:resource-limit-exceeded answer false lost true")
		if a := next[*amqp.Attach](tk); a.Name != "a" {
			t.Errorf("got %s", show(a))
		}
		tk.wantIdle()
		if st := tk.c.Stats(); st.Sessions != 1 || st.Links != 1 {
			t.Errorf("%+v", st)
		}
		if _, err := second.NewSender(amqp.Attach{Name: "y"}, nil); err != ErrClosed {
			t.Errorf("got %v", err)
		}
		// What they used is free, and can't be used.
		if _, err := tk.c.Begin(); err != ErrLimit {
			t.Errorf("another session: %v", err)
		}
		if _, err := first.NewSender(amqp.Attach{Name: "y"}, nil); err != ErrLimit {
			t.Errorf("another link: %v", err)
		}
		second.End(nil)
		tk.wantIdle()
	})
}

func TestUnhandled(t *testing.T) {
	// What a handler does that embeds Unhandled and overrides nothing, but takes links.
	synctestTalk(t, &takesLinks{}, func(tk *talk) {
		tk.helloSession()
		tk.attachAs(amqp.RoleSender, 0, "in")
		next[*amqp.Flow](tk)
		tk.say(0, transfer(0), 'x')
		tk.want(0, &amqp.Disposition{Role: amqp.RoleReceiver, Settled: true, State: amqp.Released{}})
		tk.attachAs(amqp.RoleReceiver, 1, "out")
		f := credits(1, 0, 3)
		f.Drain = true
		tk.say(0, f)
		if f := next[*amqp.Flow](tk); f.DeliveryCount != some(3) || !f.Drain {
			t.Errorf("got %s", show(f))
		}
		tk.say(0, &amqp.Detach{Handle: 0})
		next[*amqp.Detach](tk)
	})
	synctestTalk(t, BaseHandler{}, func(tk *talk) {
		tk.helloSession()
		tk.attachAs(amqp.RoleSender, 0, "in")
		if d := next[*amqp.Detach](tk); condition(d.Error) != string(amqp.ErrCondNotImplemented) {
			t.Errorf("got %v", d.Error)
		}
	})
}

type takesLinks struct{ BaseHandler }

func (*takesLinks) Attached(l Link) {
	switch l := l.(type) {
	case *Sender:
		l.Accept(l.AttachResponse())
	case *Receiver:
		l.Accept(l.AttachResponse(), 5)
	}
}
