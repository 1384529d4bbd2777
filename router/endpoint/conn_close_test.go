package endpoint

import (
	"testing"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
)

// leaveHeld has a peer with one link say frames in one piece, to a handler that holds all answers, and sees that none comes.
func leaveHeld(t *testing.T, frames []amqp.Performative, then func(tk *talk, s *Sender, release func())) {
	var release func()
	h := &recorder{onDetached: func(l Link, _ Detached) {
		l.HoldDetach()
		release = l.Session().HoldEnd()
	}}
	converse(t, Config{}, false, h, func(tk *talk) {
		s := tk.sender()
		var b []byte
		for _, p := range frames {
			b = append(b, frameBytes(0, p, nil)...)
		}
		tk.bytes(b)
		tk.wantIdle()
		then(tk, s, release)
	})
}

// A peer that leaves while outcomes are being written is gone at once, and answered when they are.
func TestHeldAnswers(t *testing.T) {
	for name, frames := range map[string][]amqp.Performative{
		"end":                   {&amqp.End{}},
		"close":                 {&amqp.Close{}},
		"detach and end":        {&amqp.Detach{}, &amqp.End{}},
		"detach and close":      {&amqp.Detach{}, &amqp.Close{}},
		"end and close":         {&amqp.End{}, &amqp.Close{}},
		"detach, end and close": {&amqp.Detach{}, &amqp.End{}, &amqp.Close{}},
	} {
		t.Run(name, func(t *testing.T) {
			leaveHeld(t, frames, func(tk *talk, s *Sender, release func()) {
				if s.Detach(true, nil) || s.Session().Backpressured() {
					t.Error("the link is still alive")
				}
				release()
				release()
				tk.want(0, frames[len(frames)-1])
				tk.wantIdle()
			})
		})
	}
}

// The time is simulated (converse), so the bound can be seen from both sides.
func TestAHeldCloseIsAnsweredInTheEnd(t *testing.T) {
	leaveHeld(t, []amqp.Performative{&amqp.Close{}}, func(tk *talk, _ *Sender, release func()) {
		time.Sleep(defaultCloseTimeout/2 - time.Millisecond)
		tk.wantIdle()
		time.Sleep(time.Millisecond)
		tk.want(0, &amqp.Close{})
		if err := tk.wantRun(); err != nil {
			t.Error(err)
		}
		release() // late
	})
}

func TestAHeldCloseEndsWithItsSocket(t *testing.T) {
	leaveHeld(t, []amqp.Performative{&amqp.Close{}}, func(tk *talk, s *Sender, _ func()) {
		s.Conn().Abort()
		tk.wantEOF()
		_ = tk.wantRun()
	})
}

func TestAHeldCloseDoesNotDelayAShutdown(t *testing.T) {
	leaveHeld(t, []amqp.Performative{&amqp.Close{}}, func(tk *talk, _ *Sender, _ func()) {
		tk.stop()
		tk.want(0, &amqp.Close{})
	})
}

func TestOurCloseIsNotHeld(t *testing.T) {
	leaveHeld(t, []amqp.Performative{&amqp.Detach{}}, func(tk *talk, s *Sender, _ func()) {
		s.Conn().Close(nil)
		tk.want(0, &amqp.Close{})
	})
}
