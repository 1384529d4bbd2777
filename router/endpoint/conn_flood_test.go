package endpoint

import (
	"bytes"
	"testing"
	"testing/synctest"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
)

func TestFloodSpends(t *testing.T) {
	start := time.Unix(1000, 0)
	at := func(seconds float64) time.Time { return start.Add(time.Duration(seconds * float64(time.Second))) }
	var f floodLimiter
	for i, step := range []struct {
		frames int
		at     float64
		wait   time.Duration
		over   bool
	}{
		{floodBurst, 0, 0, false},          // so many at once
		{floodRate, 0, time.Second, false}, // more have to wait
		{floodRate, 2, 0, false},           // which they have
		{floodRate, 3, 0, false},           // this many a second for ever
		{2 * floodRate, 4, time.Second, false},
		{floodBurst, 29, 0, false}, // all are there again
		{2 * floodRate, 29, 2 * time.Second, false},
		{5 * floodRate, 34, 2 * time.Second, false},
		{10 * floodRate, 36, 10 * time.Second, false},
		{10 * floodRate, 46, 10 * time.Second, false},
		{10 * floodRate, 56, 10 * time.Second, false},
		{floodRate, 65, 2 * time.Second, true}, // for 30 s without being slow once
	} {
		wait, over := f.spend(step.frames, at(step.at))
		if (wait-step.wait).Abs() > time.Millisecond || over != step.over {
			t.Errorf("step %d: waits %v, over: %v; want %v, %v", i, wait, over, step.wait, step.over)
		}
	}
}

// A peer whose frames get nothing done is read slowly, and thrown out in the end, while one that works is not.
func TestFloods(t *testing.T) {
	frame := func(channel uint16, p amqp.Performative) []byte {
		return amqp.AppendFrame(nil, channel, p)
	}
	flow := func(id uint32) []byte {
		return frame(0, &amqp.Flow{NextIncomingID: amqp.Some(uint32(0)), NextOutgoingID: id, IncomingWindow: 10, OutgoingWindow: 10})
	}
	for name, of := range map[string]func(i int) []byte{
		"empty frames": func(int) []byte { return []byte{0, 0, 0, 8, 2, 0, 0, 0} },
		"flows":        func(int) []byte { return flow(0) },
		"flows that say something else each time": func(i int) []byte { return flow(uint32(i)) },
		"dispositions": func(int) []byte {
			return frame(0, &amqp.Disposition{Role: amqp.RoleReceiver, Last: 1 << 20, Settled: true})
		},
		"sessions": func(int) []byte {
			synctest.Wait() // the last ones have ended: they don't use up the channels
			return append(frame(1, &amqp.Begin{IncomingWindow: 10, OutgoingWindow: 10}), frame(1, &amqp.End{})...)
		},
		"links": func(i int) []byte {
			return append(frame(0, attach(amqp.Role(i%2 == 0), 0, "a")), frame(0, &amqp.Detach{Closed: true})...)
		},
	} {
		t.Run(name, func(t *testing.T) {
			converse(t, Config{IdleTimeout: -1}, false, &recorder{}, func(tk *talk) {
				tk.helloSession()
				began, sent := time.Now(), 0
				for time.Since(began) <= floodTimeout {
					if _, err := tk.nc.Write(bytes.Join([][]byte{of(sent), of(sent + 1), of(sent + 2), of(sent + 3)}, nil)); err != nil {
						t.Fatalf("after %d frames and %v: %v; it was closed with %v", sent, time.Since(began), err, tk.lastClose().Error)
					}
					sent += 4
				}
				if most := floodBurst + int(floodTimeout/time.Second+1)*floodRate; sent < floodBurst || sent > most {
					t.Errorf("%d frames are taken, want %d to %d", sent, floodBurst, most)
				}
				if end := tk.lastClose(); condition(end.Error) != string(amqp.ErrCondResourceLimitExceeded) {
					t.Errorf("thrown out for %v", end.Error)
				}
				tk.nc.Close()
				time.Sleep(time.Second)
				tk.wantRun()
			})
		})
	}
}

// lastClose is the close that the connection has ended with, behind whatever else it has sent.
func (tk *talk) lastClose() *amqp.Close {
	tk.t.Helper()
	synctest.Wait()
	tk.mu.Lock()
	defer tk.mu.Unlock()
	for last := []byte(nil); ; {
		f, rest, ok, err := amqp.NextFrame(tk.in, tk.max)
		if err != nil {
			tk.t.Fatal(err)
		}
		if ok {
			last, tk.in = f.Body, rest
			continue
		}
		p, _, err := amqp.DecodePerformative(last)
		if err != nil {
			tk.t.Fatal(err)
		}
		end, is := p.(*amqp.Close)
		if !is {
			tk.t.Fatalf("the last frame is %s", show(p))
		}
		return end
	}
}
