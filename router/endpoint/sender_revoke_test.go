package endpoint

import (
	"slices"
	"strings"
	"testing"

	"github.com/posthouse/posthouse/router/amqp"
)

// What the peer has had for too long is taken from it: told and settled (2.6.12), at once or with the answer that it waits for, whatever it says; what it has
// not got is not sent.
func TestRevoke(t *testing.T) {
	h := &recorder{}
	failed := amqp.Modified{DeliveryFailed: true}
	converse(t, Config{}, false, h, func(tk *talk) {
		tk.hello(&amqp.Open{ContainerID: "them", MaxFrameSize: 1024, ChannelMax: 1})
		tk.begin(0)
		tk.attachAs(amqp.RoleReceiver, 0, "l")
		f := credits(0, 0, 10)
		f.IncomingWindow = 5
		tk.say(0, f)
		h.forget()
		s := h.snd[0]
		for i, body := range []string{"a", "b", "c"} {
			if _, err := s.Send(&Outgoing{Prefix: []byte(body), Cookie: body, HoldSettle: i == 1}, nil); err != nil {
				t.Fatal(err)
			}
			tk.wantTransfer(uint32(i), body)
		}
		tk.send(s, strings.Repeat("x", 10000), false)
		next[*amqp.Transfer](tk)
		next[*amqp.Transfer](tk)
		tk.send(s, "waits", false)
		tk.wantIdle()
		got, owed := s.Revoke(func(cookie any) bool { return cookie != "c" }, failed, false, nil)
		if len(got) != 4 || !slices.Equal(got[:2], []Revoked{{"a", true}, {"b", true}}) || got[2].Sent || got[3] != (Revoked{"waits", false}) {
			t.Fatalf("revoked %v", got)
		}
		tk.want(0, &amqp.Disposition{Role: amqp.RoleSender, First: 0, Last: 0, Settled: true, State: failed})
		again, still := s.Revoke(func(cookie any) bool { return cookie != "c" }, failed, false, nil)
		if len(again) != 0 || owed != 1 || still != 1 {
			t.Errorf("revoked again: %v; %d, then %d are owed", again, owed, still)
		}
		tk.say(0, &amqp.Flow{NextIncomingID: some(5), IncomingWindow: 10})
		tk.want(0, &amqp.Transfer{Aborted: true})
		tk.wantIdle()
		// Late, in both modes: what the peer does not settle itself is answered by what became of it.
		tk.say(0, &amqp.Disposition{Role: amqp.RoleReceiver, First: 0, Last: 0, Settled: true, State: amqp.Accepted{}})
		tk.say(0, &amqp.Disposition{Role: amqp.RoleReceiver, First: 1, Last: 2, State: amqp.Accepted{}})
		tk.want(0, &amqp.Disposition{Role: amqp.RoleSender, First: 1, Last: 1, Settled: true, State: failed})
		tk.want(0, &amqp.Disposition{Role: amqp.RoleSender, First: 2, Last: 2, Settled: true, State: amqp.Accepted{}})
		h.wantCalls("outcome b amqp.Accepted final true lost false sent true", "outcome c amqp.Accepted final true lost false sent true")
		if st := tk.c.Stats(); st.Queued != 0 || st.QueuedBytes != 0 {
			t.Errorf("queued %d, %d bytes", st.Queued, st.QueuedBytes)
		}
	})
}

// An outcome that was read before stands, also if it waits for Settle, or its handler has not seen it: the peer is answered with that one.
func TestRevokeComesAfterAnOutcome(t *testing.T) {
	h := &recorder{}
	converse(t, Config{}, false, h, func(tk *talk) {
		tk.hello(&amqp.Open{ContainerID: "them", MaxFrameSize: 1024, ChannelMax: 1})
		tk.begin(0)
		tk.attachAs(amqp.RoleReceiver, 0, "l")
		tk.say(0, credits(0, 0, 10))
		h.forget()
		s := h.snd[0]
		ref, err := s.Send(&Outgoing{Prefix: []byte("a"), Cookie: "a", HoldSettle: true}, nil)
		if err != nil {
			t.Fatal(err)
		}
		tk.wantTransfer(0, "a")
		tk.say(0, &amqp.Disposition{Role: amqp.RoleReceiver, First: 0, Last: 0, State: amqp.Accepted{}})
		h.wantCalls("outcome a amqp.Accepted final false lost false sent true")
		if got, owed := s.Revoke(func(any) bool { return true }, amqp.Modified{DeliveryFailed: true}, false, nil); len(got) != 0 || owed != 0 {
			t.Errorf("revoked %v, %d owed", got, owed)
		}
		if !s.Settle(ref, nil, nil) {
			t.Error("it can't be settled")
		}
		tk.want(0, &amqp.Disposition{Role: amqp.RoleSender, First: 0, Last: 0, Settled: true})
	})
}
