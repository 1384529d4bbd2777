package endpoint

import (
	"testing"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
)

// endWhileHeld writes frames in one write to a connection whose handler holds every response, checks that none is sent,
// and calls then.
func endWhileHeld(t *testing.T, frames []amqp.Performative, then func(peer *testPeer, s *Sender, release func())) {
	var release func()
	h := &recorder{onDetached: func(l Link, _ Detached) {
		l.HoldDetach()
		release = l.Session().HoldEnd()
	}}
	runScript(t, Config{}, false, h, func(peer *testPeer) {
		s := peer.sender()
		var b []byte
		for _, p := range frames {
			b = append(b, frameBytes(0, p, nil)...)
		}
		peer.writeBytes(b)
		peer.wantIdle()
		then(peer, s, release)
	})
}

// A held link ends immediately, but the response to the peer waits for the release.
func TestHoldEndDelaysResponse(t *testing.T) {
	for name, frames := range map[string][]amqp.Performative{
		"end":                   {&amqp.End{}},
		"close":                 {&amqp.Close{}},
		"detach and end":        {&amqp.Detach{}, &amqp.End{}},
		"detach and close":      {&amqp.Detach{}, &amqp.Close{}},
		"end and close":         {&amqp.End{}, &amqp.Close{}},
		"detach, end and close": {&amqp.Detach{}, &amqp.End{}, &amqp.Close{}},
	} {
		t.Run(name, func(t *testing.T) {
			endWhileHeld(t, frames, func(peer *testPeer, s *Sender, release func()) {
				if s.Detach(true, nil) || s.Session().Backpressured() {
					t.Error("the link is still alive")
				}
				release()
				release()
				peer.want(0, frames[len(frames)-1])
				peer.wantIdle()
			})
		})
	}
}

// Time is simulated, so the test can check the timeout from both sides.
func TestHeldCloseTimesOut(t *testing.T) {
	endWhileHeld(t, []amqp.Performative{&amqp.Close{}}, func(peer *testPeer, _ *Sender, release func()) {
		time.Sleep(defaultCloseTimeout/2 - time.Millisecond)
		peer.wantIdle()
		time.Sleep(time.Millisecond)
		peer.want(0, &amqp.Close{})
		if err := peer.wantRun(); err != nil {
			t.Error(err)
		}
		release() // a late release is harmless
	})
}

func TestHeldCloseEndsOnAbort(t *testing.T) {
	endWhileHeld(t, []amqp.Performative{&amqp.Close{}}, func(peer *testPeer, s *Sender, _ func()) {
		s.Conn().Abort()
		peer.wantEOF()
		_ = peer.wantRun()
	})
}

func TestHeldCloseDoesNotDelayShutdown(t *testing.T) {
	endWhileHeld(t, []amqp.Performative{&amqp.Close{}}, func(peer *testPeer, _ *Sender, _ func()) {
		peer.stop()
		peer.want(0, &amqp.Close{})
	})
}

func TestLocalCloseIsNotHeld(t *testing.T) {
	endWhileHeld(t, []amqp.Performative{&amqp.Detach{}}, func(peer *testPeer, s *Sender, _ func()) {
		s.Conn().Close(nil)
		peer.want(0, &amqp.Close{})
	})
}
