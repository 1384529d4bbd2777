package endpoint

import (
	"fmt"
	"slices"
	"testing"
	"testing/synctest"

	"github.com/posthouse/posthouse/router/amqp"
)

// answering accepts links with an unsettled map.
func answering(credit uint32, unsettled ...amqp.UnsettledDelivery) *recorder {
	h := &recorder{}
	h.onAttached = func(l Link) {
		a := l.AttachResponse()
		a.Unsettled = unsettled
		switch l := l.(type) {
		case *Sender:
			l.Accept(a)
		case *Receiver:
			l.Accept(a, credit)
		}
	}
	return h
}

func known(tag string, state amqp.DeliveryState) amqp.UnsettledDelivery {
	return amqp.UnsettledDelivery{Tag: []byte(tag), State: state}
}

// resuming is a first transfer that resumes a delivery.
func resuming(id uint32, tag string) *amqp.Transfer {
	t := transfer(id)
	t.DeliveryTag, t.Resume = []byte(tag), true
	return t
}

// 2.6.13: what is in our map is resumed, once; what is not is ignored. Nobody wants the payload again.
func TestResumedDeliveries(t *testing.T) {
	h := answering(10, known("done", amqp.Accepted{}), known("open", nil), known("lost", nil))
	converse(t, Config{MaxMessageSize: 10}, false, h, func(tk *talk) {
		tk.helloSession()
		a := attach(amqp.RoleSender, 0, "l")
		a.Unsettled = []amqp.UnsettledDelivery{known("done", nil), known("open", nil), known("lost", nil), known("gone", nil)}
		tk.say(0, a)
		if response := next[*amqp.Attach](tk); len(response.Unsettled) != 3 || response.IncompleteUnsettled {
			t.Errorf("got %s", show(response))
		}
		next[*amqp.Flow](tk)
		h.forget()

		done := resuming(0, "done")
		done.Settled, done.State = amqp.Some(true), amqp.Accepted{}
		tk.say(0, done)
		h.wantCalls(`resumed "done" amqp.Accepted settled true aborted false`)

		open := resuming(1, "open")
		open.More = true
		tk.say(0, open, []byte("more than is")...)
		tk.say(0, &amqp.Transfer{}, []byte("taken of a new one")...)
		h.wantCalls(`resumed "open" <nil> settled false aborted false`)
		if !h.rcv[0].Settle(h.refs[1], amqp.Accepted{}, nil) {
			t.Error("a resumed delivery can't be settled")
		}
		tk.want(0, &amqp.Disposition{Role: amqp.RoleReceiver, First: 1, Last: 1, Settled: true, State: amqp.Accepted{}})

		lost := resuming(2, "lost")
		lost.Aborted = true
		tk.say(0, lost)
		h.wantCalls(`resumed "lost" <nil> settled true aborted true`)

		for i, tag := range []string{"gone", "open"} {
			tk.say(0, resuming(3+uint32(i), tag), 'x')
		}
		h.wantCalls()
		tk.wantIdle()
	})
}

// What a peer's attach says of deliveries is not kept when the attach has been dealt with.
func TestUnsettledMapsAreLetGo(t *testing.T) {
	b := NewBudget(1 << 30)
	h := answering(10)
	accept := h.onAttached
	had := 0
	h.onAttached = func(l Link) {
		if had += len(l.Remote().Unsettled); l.Pending() {
			accept(l)
		}
	}
	converse(t, Config{Budget: b}, false, h, func(tk *talk) {
		tk.helloSession()
		before := b.Used()
		a := attach(amqp.RoleSender, 0, "theirs")
		for i := range 1000 {
			a.Unsettled = append(a.Unsettled, known(fmt.Sprint(i), amqp.Rejected{Error: amqp.Errorf("app:broken", "for some reason")}))
		}
		tk.say(0, a)
		next[*amqp.Attach](tk)
		tk.skip()
		if _, err := h.sessions[0].NewReceiver(amqp.Attach{Name: "ours", Source: &amqp.Source{Address: "a"}, Target: &amqp.Target{}}, 0, nil); err != nil {
			t.Fatal(err)
		}
		next[*amqp.Attach](tk)
		a.Name, a.Handle = "ours", 1
		tk.say(0, a)
		tk.skip()
		if had != 2000 {
			t.Errorf("the handler has seen %d", had)
		}
		for _, r := range h.rcv {
			if n := len(r.Remote().Unsettled); n != 0 {
				t.Errorf("%d are kept", n)
			}
		}
		if used := b.Used() - before; used > 2*attachChargeStep {
			t.Errorf("%d bytes more are counted", used)
		}
	})
}

// 2.6.13, 2.7.3: a Sender resumes with the tag that the delivery had, also where nothing new may be sent.
func TestSenderResumes(t *testing.T) {
	h := answering(0, known("whole", nil), known("over", nil))
	converse(t, Config{}, false, h, func(tk *talk) {
		tk.helloSession()
		a := attach(amqp.RoleReceiver, 0, "l")
		a.Unsettled, a.IncompleteUnsettled = []amqp.UnsettledDelivery{known("whole", nil), known("over", nil)}, true
		tk.say(0, a)
		next[*amqp.Attach](tk)
		tk.say(0, credits(0, 0, 10))
		synctest.Wait()
		s := h.snd[0]
		if _, err := s.Send(&Outgoing{}, nil); err != ErrNoCredit {
			t.Errorf("new: %v", err)
		}
		if _, err := s.Send(&Outgoing{Resume: true}, nil); err != ErrInvalidTag {
			t.Errorf("resumed without its tag: %v", err)
		}
		h.forget()
		for _, o := range []Outgoing{{Tail: []byte("m"), Tag: []byte("whole"), Cookie: 1}, {Tag: []byte("over"), Abort: true, Cookie: 2}} {
			o.Resume = true
			if _, err := s.Send(&o, nil); err != nil {
				t.Fatal(err)
			}
		}
		want := resuming(0, "whole")
		tk.want(0, want, 'm')
		want = resuming(1, "over")
		want.Aborted, want.Settled = true, amqp.Some(true)
		tk.want(0, want)
		tk.say(0, &amqp.Disposition{Role: amqp.RoleReceiver, First: 0, Last: 1, Settled: true, State: amqp.Accepted{}})
		h.wantCalls("outcome 1 amqp.Accepted final true lost false sent true")
	})
}

// 2.7.3: of a map that does not fit a part is told, and that it is one; then nothing new may come.
func TestUnsettledMapThatDoesNotFit(t *testing.T) {
	var all []amqp.UnsettledDelivery
	for i := range 100 {
		all = append(all, known(fmt.Sprintf("delivery %d", i), amqp.Accepted{}))
	}
	h := answering(10, all...)
	converse(t, Config{}, false, h, func(tk *talk) {
		tk.small()
		a := attach(amqp.RoleSender, 0, "l")
		a.Unsettled = []amqp.UnsettledDelivery{known("delivery 0", nil)}
		tk.say(0, a)
		response := next[*amqp.Attach](tk)
		n := len(response.Unsettled)
		if n == 0 || n == len(all) || !response.IncompleteUnsettled || response.Target == nil {
			t.Fatalf("got %s", show(response))
		}
		next[*amqp.Flow](tk)
		h.forget()
		tk.say(0, resuming(0, fmt.Sprintf("delivery %d", n-1)))
		tk.say(0, resuming(1, fmt.Sprintf("delivery %d", n)))
		h.wantCalls(fmt.Sprintf(`resumed "delivery %d" <nil> settled false aborted false`, n-1))
		tk.say(0, transfer(2), 'x')
		if d := next[*amqp.Detach](tk); condition(d.Error) != string(amqp.ErrCondNotAllowed) {
			t.Errorf("got %s", show(d))
		}
	})
}

// remains notes what is left of each receiver that is gone.
func remains(h *recorder) *[]string {
	var list []string
	h.onDetached = func(l Link, _ Detached) {
		for _, o := range l.(*Receiver).TakeUnsettled() {
			list = append(list, fmt.Sprintf("%q open %v %T", o.Tag, slices.Contains(h.refs, o.Ref), o.State))
		}
	}
	return &list
}

func TestRemainsOfALostLink(t *testing.T) {
	h := &recorder{credit: 4}
	list := remains(h)
	budget := NewBudget(1 << 20)
	converse(t, Config{Budget: budget}, false, h, func(tk *talk) {
		tk.helloSession()
		tk.say(0, attach(amqp.RoleSender, 0, "l"))
		tk.skip()
		send := func(id uint32) {
			x := transfer(id)
			x.DeliveryTag = []byte{'a' + byte(id)}
			tk.say(0, x, 'x')
			synctest.Wait()
		}
		response := func(i int, state amqp.DeliveryState) {
			h.rcv[0].Settle(h.refs[i], state, nil)
			h.rcv[0].Grant(1, nil)
			synctest.Wait()
			tk.skip()
		}
		for i := range uint32(4) {
			send(i)
		}
		response(0, amqp.Accepted{})
		response(1, amqp.Accepted{})
		for i := range uint32(2) {
			send(4 + i) // by credit of a flow that came behind both answers
		}
		response(3, amqp.Rejected{Error: amqp.Errorf("test:why", "because")})
		response(4, amqp.Accepted{})
		more := transfer(6)
		more.DeliveryTag, more.More = []byte("part"), true
		tk.say(0, more, 'x')
		synctest.Wait()
		tk.nc.Close()
		synctest.Wait()
		want := []string{`"c" open true <nil>`, `"f" open true <nil>`}
		if !slices.Equal(*list, want) {
			t.Errorf("got  %q\nwant %q", *list, want)
		}
		if n := budget.Used(); n != 0 {
			t.Errorf("%d bytes are still counted", n)
		}
	})
}

// An outcome that comes behind our detach is not told, and not lost.
func TestRemainsOfALinkThatWeDetached(t *testing.T) {
	h := &recorder{credit: 4}
	list := remains(h)
	converse(t, Config{}, false, h, func(tk *talk) {
		tk.helloSession()
		tk.say(0, attach(amqp.RoleSender, 0, "l"))
		tk.skip()
		for i := range uint32(3) {
			tk.say(0, transfer(i), 'x')
		}
		synctest.Wait()
		h.rcv[0].Detach(true, amqp.Errorf("test:over", "over"))
		synctest.Wait()
		if h.rcv[0].Settle(h.refs[0], amqp.Accepted{}, nil) {
			t.Error("settled behind the detach")
		}
		tk.say(0, &amqp.Detach{Closed: true})
		synctest.Wait()
		if want := []string{`"\x00" open true amqp.Accepted`, `"\x01" open true <nil>`, `"\x02" open true <nil>`}; !slices.Equal(*list, want) {
			t.Errorf("got  %q\nwant %q", *list, want)
		}
	})
}
