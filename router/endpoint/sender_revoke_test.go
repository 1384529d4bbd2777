package endpoint

import (
	"slices"
	"strings"
	"testing"

	"github.com/posthouse/posthouse/router/amqp"
)

// Revoke settles written deliveries (2.6.12), immediately or in response to the peer's outcome, and cancels unwritten
// ones.
func TestRevokeSettlesWrittenDeliveriesAndCancelsTheRest(t *testing.T) {
	h := &recorder{}
	failed := amqp.Modified{DeliveryFailed: true}
	runScript(t, Config{}, false, h, func(peer *testPeer) {
		peer.hello(&amqp.Open{ContainerID: "them", MaxFrameSize: 1024, ChannelMax: 1})
		peer.begin(0)
		peer.attachAs(amqp.RoleReceiver, 0, "l")
		f := credits(0, 0, 10)
		f.IncomingWindow = 5
		peer.write(0, f)
		h.clearCalls()
		s := h.snd[0]
		for i, body := range []string{"a", "b", "c"} {
			if _, err := s.Send(&Outgoing{Prefix: []byte(body), Cookie: body, HoldSettle: i == 1}, nil); err != nil {
				t.Fatal(err)
			}
			peer.wantTransfer(uint32(i), body)
		}
		peer.send(s, strings.Repeat("x", 10000), false)
		next[*amqp.Transfer](peer)
		next[*amqp.Transfer](peer)
		peer.send(s, "waits", false)
		peer.wantIdle()
		got, deferred := s.Revoke(func(cookie any) bool { return cookie != "c" }, failed, false, nil)
		if len(got) != 4 || !slices.Equal(got[:2], []Revoked{{"a", true}, {"b", true}}) ||
			got[2].Sent || got[3] != (Revoked{"waits", false}) {
			t.Fatalf("revoked %v", got)
		}
		peer.want(0, &amqp.Disposition{Role: amqp.RoleSender, First: 0, Last: 0, Settled: true, State: failed})
		again, still := s.Revoke(func(cookie any) bool { return cookie != "c" }, failed, false, nil)
		if len(again) != 0 || deferred != 1 || still != 1 {
			t.Errorf("second Revoke returned %v; deferred was %d, then %d", again, deferred, still)
		}
		peer.write(0, &amqp.Flow{NextIncomingID: some(5), IncomingWindow: 10})
		peer.want(0, &amqp.Transfer{Aborted: true})
		peer.wantIdle()
		// Late outcomes in both modes: an unsettled one gets the revoked state in response.
		peer.write(0, &amqp.Disposition{Role: amqp.RoleReceiver, First: 0, Last: 0, Settled: true, State: amqp.Accepted{}})
		peer.write(0, &amqp.Disposition{Role: amqp.RoleReceiver, First: 1, Last: 2, State: amqp.Accepted{}})
		peer.want(0, &amqp.Disposition{Role: amqp.RoleSender, First: 1, Last: 1, Settled: true, State: failed})
		peer.want(0, &amqp.Disposition{Role: amqp.RoleSender, First: 2, Last: 2, Settled: true, State: amqp.Accepted{}})
		h.wantCalls("outcome b amqp.Accepted final true lost false sent true", "outcome c amqp.Accepted final true lost false sent true")
		if st := peer.c.Stats(); st.Queued != 0 || st.QueuedBytes != 0 {
			t.Errorf("queued %d, %d bytes", st.Queued, st.QueuedBytes)
		}
	})
}

// Revoke skips a delivery whose outcome has already arrived, even if it still waits for Settle.
func TestRevokeSkipsADeliveryThatHasItsOutcome(t *testing.T) {
	h := &recorder{}
	runScript(t, Config{}, false, h, func(peer *testPeer) {
		peer.hello(&amqp.Open{ContainerID: "them", MaxFrameSize: 1024, ChannelMax: 1})
		peer.begin(0)
		peer.attachAs(amqp.RoleReceiver, 0, "l")
		peer.write(0, credits(0, 0, 10))
		h.clearCalls()
		s := h.snd[0]
		ref, err := s.Send(&Outgoing{Prefix: []byte("a"), Cookie: "a", HoldSettle: true}, nil)
		if err != nil {
			t.Fatal(err)
		}
		peer.wantTransfer(0, "a")
		peer.write(0, &amqp.Disposition{Role: amqp.RoleReceiver, First: 0, Last: 0, State: amqp.Accepted{}})
		h.wantCalls("outcome a amqp.Accepted final false lost false sent true")
		if got, deferred := s.Revoke(func(any) bool { return true }, amqp.Modified{DeliveryFailed: true},
			false, nil); len(got) != 0 || deferred != 0 {
			t.Errorf("revoked %v, %d deferred; want none", got, deferred)
		}
		if !s.Settle(ref, nil, nil) {
			t.Error("Settle returned false")
		}
		peer.want(0, &amqp.Disposition{Role: amqp.RoleSender, First: 0, Last: 0, Settled: true})
	})
}
