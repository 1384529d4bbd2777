package endpoint

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
)

func TestG15MessageIsChargedToThoseWhoHoldIt(t *testing.T) {
	all := NewBudget(1000)
	publisher, slow, fast := all.For("publisher"), all.For("slow"), all.For("fast")
	want := func(step string, held [3]int64) {
		t.Helper()
		if got := [3]int64{publisher.Held(), slow.Held(), fast.Held()}; got != held {
			t.Errorf("%s: publisher, slow and fast hold %v, want %v", step, got, held)
		}
	}
	m := NewMessage(make([]byte, 900), publisher)
	fast.Hold(m)
	slow.Hold(m)
	slow.Hold(m)
	want("queued for three links", [3]int64{0, 900, 900})
	fast.Unhold(m)
	slow.Unhold(m)
	want("queued for one link", [3]int64{0, 900, 0})
	if !slow.Exhausted() || publisher.Exhausted() || all.Exhausted() {
		t.Error("the last tenth must be closed to the holder, and only to it")
	}
	slow.Unhold(m)
	m.Release()
	want("released", [3]int64{})
}

func TestG15UnfinishedMessageTimesOut(t *testing.T) {
	for name, test := range map[string]struct {
		bytesPerSecond int
		timesOut       bool
	}{
		"empty frames": {0, true},
		"trickle":      {10, true},
		"slow uplink":  {minUnfinishedRate + 1, false},
	} {
		t.Run(name, func(t *testing.T) {
			b, h := NewBudget(1<<20), &recorder{credit: 1}
			runScript(t, Config{Budget: b, IdleTimeout: -1}, false, h, func(peer *testPeer) {
				peer.receiver()
				first := transfer(0)
				first.More = true
				peer.write(0, first, make([]byte, 60_000)...)
				for range 2 * unfinishedTimeout / time.Second {
					peer.write(0, &amqp.Transfer{More: true}, make([]byte, test.bytesPerSecond)...)
					synctest.Wait()
					b.ExpireUnfinished(time.Second)
				}
				if !test.timesOut {
					h.wantCalls()
					return
				}
				h.wantCalls("detached l closed false err amqp:resource-limit-exceeded response false lost true")
				if b.Used() >= 60_000 {
					t.Errorf("%d bytes are still in use", b.Used())
				}
			})
		})
	}
}
