package endpoint

import (
	"fmt"
	"slices"
	"testing"
	"testing/synctest"

	"github.com/posthouse/posthouse/router/amqp"
)

// acceptWithUnsettled returns a handler that accepts links with the given unsettled map.
func acceptWithUnsettled(credit uint32, unsettled ...amqp.UnsettledDelivery) *recorder {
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

func unsettledEntry(tag string, state amqp.DeliveryState) amqp.UnsettledDelivery {
	return amqp.UnsettledDelivery{Tag: []byte(tag), State: state}
}

// resuming returns the first transfer of a resumed delivery.
func resuming(id uint32, tag string) *amqp.Transfer {
	t := transfer(id)
	t.DeliveryTag, t.Resume = []byte(tag), true
	return t
}

// 2.6.13: a delivery in the local unsettled map is resumed once, and its payload is discarded. Others are ignored.
func TestResumedDeliveries(t *testing.T) {
	h := acceptWithUnsettled(10, unsettledEntry("done", amqp.Accepted{}), unsettledEntry("open", nil), unsettledEntry("lost", nil))
	runScript(t, Config{MaxMessageSize: 10}, false, h, func(peer *testPeer) {
		peer.helloSession()
		a := attach(amqp.RoleSender, 0, "l")
		a.Unsettled = []amqp.UnsettledDelivery{unsettledEntry("done", nil), unsettledEntry("open", nil),
			unsettledEntry("lost", nil), unsettledEntry("gone", nil)}
		peer.write(0, a)
		if response := next[*amqp.Attach](peer); len(response.Unsettled) != 3 || response.IncompleteUnsettled {
			t.Errorf("got %s", show(response))
		}
		next[*amqp.Flow](peer)
		h.clearCalls()

		done := resuming(0, "done")
		done.Settled, done.State = amqp.Some(true), amqp.Accepted{}
		peer.write(0, done)
		h.wantCalls(`resumed "done" amqp.Accepted settled true aborted false`)

		open := resuming(1, "open")
		open.More = true
		peer.write(0, open, []byte("more than is")...)
		peer.write(0, &amqp.Transfer{}, []byte("taken of a new one")...)
		h.wantCalls(`resumed "open" <nil> settled false aborted false`)
		if !h.rcv[0].Settle(h.refs[1], amqp.Accepted{}, nil) {
			t.Error("Settle of a resumed delivery returned false")
		}
		peer.want(0, &amqp.Disposition{Role: amqp.RoleReceiver, First: 1, Last: 1, Settled: true, State: amqp.Accepted{}})

		lost := resuming(2, "lost")
		lost.Aborted = true
		peer.write(0, lost)
		h.wantCalls(`resumed "lost" <nil> settled true aborted true`)

		for i, tag := range []string{"gone", "open"} {
			peer.write(0, resuming(3+uint32(i), tag), 'x')
		}
		h.wantCalls()
		peer.wantIdle()
	})
}

// The peer's unsettled map is released once the attach has been handled.
func TestUnsettledMapsAreReleased(t *testing.T) {
	b := NewBudget(1 << 30)
	h := acceptWithUnsettled(10)
	accept := h.onAttached
	seenEntries := 0
	h.onAttached = func(l Link) {
		if seenEntries += len(l.Remote().Unsettled); l.Pending() {
			accept(l)
		}
	}
	runScript(t, Config{Budget: b}, false, h, func(peer *testPeer) {
		peer.helloSession()
		before := peer.c.attachBytes
		a := attach(amqp.RoleSender, 0, "theirs")
		for i := range 1000 {
			a.Unsettled = append(a.Unsettled,
				unsettledEntry(fmt.Sprint(i), amqp.Rejected{Error: amqp.Errorf("app:broken", "for some reason")}))
		}
		peer.write(0, a)
		next[*amqp.Attach](peer)
		peer.skip()
		if _, err := h.sessions[0].NewReceiver(amqp.Attach{Name: "ours", Source: &amqp.Source{Address: "a"},
			Target: &amqp.Target{}}, 0, nil); err != nil {
			t.Fatal(err)
		}
		next[*amqp.Attach](peer)
		a.Name, a.Handle = "ours", 1
		peer.write(0, a)
		peer.skip()
		if seenEntries != 2000 {
			t.Errorf("the handler saw %d unsettled entries, want 2000", seenEntries)
		}
		for _, r := range h.rcv {
			if n := len(r.Remote().Unsettled); n != 0 {
				t.Errorf("%d unsettled entries are retained", n)
			}
		}
		if used := peer.c.attachBytes - before; used > 8<<10 {
			t.Errorf("%d additional bytes are charged", used)
		}
	})
}

// 2.6.13, 2.7.3: a Sender resumes a delivery under its original tag, even while new deliveries are forbidden.
func TestSenderResumes(t *testing.T) {
	h := acceptWithUnsettled(0, unsettledEntry("whole", nil), unsettledEntry("over", nil))
	runScript(t, Config{}, false, h, func(peer *testPeer) {
		peer.helloSession()
		a := attach(amqp.RoleReceiver, 0, "l")
		a.Unsettled, a.IncompleteUnsettled = []amqp.UnsettledDelivery{unsettledEntry("whole", nil), unsettledEntry("over", nil)}, true
		peer.write(0, a)
		next[*amqp.Attach](peer)
		peer.write(0, credits(0, 0, 10))
		synctest.Wait()
		s := h.snd[0]
		if _, err := s.Send(&Outgoing{}, nil); err != ErrNoCredit {
			t.Errorf("new: %v", err)
		}
		if _, err := s.Send(&Outgoing{Resume: true}, nil); err != ErrInvalidTag {
			t.Errorf("resumed without its tag: %v", err)
		}
		h.clearCalls()
		for _, o := range []Outgoing{{Tail: []byte("m"), Tag: []byte("whole"), Cookie: 1}, {Tag: []byte("over"), Abort: true, Cookie: 2}} {
			o.Resume = true
			if _, err := s.Send(&o, nil); err != nil {
				t.Fatal(err)
			}
		}
		want := resuming(0, "whole")
		peer.want(0, want, 'm')
		want = resuming(1, "over")
		want.Aborted, want.Settled = true, amqp.Some(true)
		peer.want(0, want)
		peer.write(0, &amqp.Disposition{Role: amqp.RoleReceiver, First: 0, Last: 1, Settled: true, State: amqp.Accepted{}})
		h.wantCalls("outcome 1 amqp.Accepted final true lost false sent true")
	})
}

// 2.7.3: an unsettled map that does not fit is truncated and marked incomplete, and new deliveries are then refused.
func TestUnsettledMapThatDoesNotFit(t *testing.T) {
	var all []amqp.UnsettledDelivery
	for i := range 100 {
		all = append(all, unsettledEntry(fmt.Sprintf("delivery %d", i), amqp.Accepted{}))
	}
	h := acceptWithUnsettled(10, all...)
	runScript(t, Config{}, false, h, func(peer *testPeer) {
		peer.openMinFrames()
		a := attach(amqp.RoleSender, 0, "l")
		a.Unsettled = []amqp.UnsettledDelivery{unsettledEntry("delivery 0", nil)}
		peer.write(0, a)
		response := next[*amqp.Attach](peer)
		n := len(response.Unsettled)
		if n == 0 || n == len(all) || !response.IncompleteUnsettled || response.Target == nil {
			t.Fatalf("got %s", show(response))
		}
		next[*amqp.Flow](peer)
		h.clearCalls()
		peer.write(0, resuming(0, fmt.Sprintf("delivery %d", n-1)))
		peer.write(0, resuming(1, fmt.Sprintf("delivery %d", n)))
		h.wantCalls(fmt.Sprintf(`resumed "delivery %d" <nil> settled false aborted false`, n-1))
		peer.write(0, transfer(2), 'x')
		if d := next[*amqp.Detach](peer); condition(d.Error) != string(amqp.ErrCondNotAllowed) {
			t.Errorf("got %s", show(d))
		}
	})
}

// recordUnsettled records the result of TakeUnsettled for each detached receiver.
func recordUnsettled(h *recorder) *[]string {
	var list []string
	h.onDetached = func(l Link, _ Detached) {
		for _, o := range l.(*Receiver).TakeUnsettled() {
			list = append(list, fmt.Sprintf("%q open %v %T", o.Tag, slices.Contains(h.refs, o.Ref), o.State))
		}
	}
	return &list
}

func TestTakeUnsettledAfterLinkLoss(t *testing.T) {
	h := &recorder{credit: 4}
	list := recordUnsettled(h)
	budget := NewBudget(1 << 20)
	runScript(t, Config{Budget: budget}, false, h, func(peer *testPeer) {
		peer.helloSession()
		peer.write(0, attach(amqp.RoleSender, 0, "l"))
		peer.skip()
		send := func(id uint32) {
			x := transfer(id)
			x.DeliveryTag = []byte{'a' + byte(id)}
			peer.write(0, x, 'x')
			synctest.Wait()
		}
		response := func(i int, state amqp.DeliveryState) {
			h.rcv[0].Settle(h.refs[i], state, nil)
			h.rcv[0].Grant(1, nil)
			synctest.Wait()
			peer.skip()
		}
		for i := range uint32(4) {
			send(i)
		}
		response(0, amqp.Accepted{})
		response(1, amqp.Accepted{})
		for i := range uint32(2) {
			send(4 + i) // uses credit from a flow that followed both dispositions
		}
		response(3, amqp.Rejected{Error: amqp.Errorf("test:why", "because")})
		response(4, amqp.Accepted{})
		more := transfer(6)
		more.DeliveryTag, more.More = []byte("part"), true
		peer.write(0, more, 'x')
		synctest.Wait()
		peer.nc.Close()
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

// An outcome set after the local detach is not sent, but is returned by TakeUnsettled.
func TestTakeUnsettledAfterLocalDetach(t *testing.T) {
	h := &recorder{credit: 4}
	list := recordUnsettled(h)
	runScript(t, Config{}, false, h, func(peer *testPeer) {
		peer.helloSession()
		peer.write(0, attach(amqp.RoleSender, 0, "l"))
		peer.skip()
		for i := range uint32(3) {
			peer.write(0, transfer(i), 'x')
		}
		synctest.Wait()
		h.rcv[0].Detach(true, amqp.Errorf("test:over", "over"))
		synctest.Wait()
		if h.rcv[0].Settle(h.refs[0], amqp.Accepted{}, nil) {
			t.Error("Settle after the detach returned true")
		}
		peer.write(0, &amqp.Detach{Closed: true})
		synctest.Wait()
		if want := []string{`"\x00" open true amqp.Accepted`, `"\x01" open true <nil>`,
			`"\x02" open true <nil>`}; !slices.Equal(*list, want) {
			t.Errorf("got  %q\nwant %q", *list, want)
		}
	})
}
