package endpoint

import (
	"bytes"
	"testing"
	"testing/synctest"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/test/harness/testenv"
)

func TestFloodLimiter(t *testing.T) {
	start := time.Unix(1000, 0)
	at := func(seconds float64) time.Time { return start.Add(time.Duration(seconds * float64(time.Second))) }
	var f floodLimiter
	for i, step := range []struct {
		frames int
		at     float64
		wait   time.Duration
		over   bool
	}{
		{floodBurst, 0, 0, false},          // the whole burst is allowed
		{floodRate, 0, time.Second, false}, // further frames are throttled
		{floodRate, 2, 0, false},           // the tokens have been refilled
		{floodRate, 3, 0, false},           // the rate is sustainable
		{2 * floodRate, 4, time.Second, false},
		{floodBurst, 29, 0, false}, // the bucket is full again
		{2 * floodRate, 29, 2 * time.Second, false},
		{5 * floodRate, 34, 2 * time.Second, false},
		{10 * floodRate, 36, 10 * time.Second, false},
		{10 * floodRate, 46, 10 * time.Second, false},
		{10 * floodRate, 56, 10 * time.Second, false},
		{floodRate, 65, 2 * time.Second, true}, // throttled for 30 s without a break
	} {
		wait, over := f.spend(step.frames, at(step.at))
		if (wait-step.wait).Abs() > time.Millisecond || over != step.over {
			t.Errorf("step %d: got wait %v, expired %v; want %v, %v", i, wait, over, step.wait, step.over)
		}
	}
}

// A peer that sends only unproductive frames is throttled and eventually disconnected.
func TestFloodsOfFramesEndTheConnection(t *testing.T) {
	testenv.Slow(t)
	frame := func(channel uint16, p amqp.Performative) []byte {
		return amqp.AppendFrame(nil, channel, p)
	}
	flow := func(id uint32) []byte {
		return frame(0, &amqp.Flow{NextIncomingID: amqp.Some(uint32(0)), NextOutgoingID: id, IncomingWindow: 10, OutgoingWindow: 10})
	}
	for name, of := range map[string]func(i int) []byte{
		"empty frames":  func(int) []byte { return []byte{0, 0, 0, 8, 2, 0, 0, 0} },
		"flows":         func(int) []byte { return flow(0) },
		"varying flows": func(i int) []byte { return flow(uint32(i)) },
		"dispositions": func(int) []byte {
			return frame(0, &amqp.Disposition{Role: amqp.RoleReceiver, Last: 1 << 20, Settled: true})
		},
		"sessions": func(int) []byte {
			synctest.Wait() // let the previous sessions end, so that channels do not run out
			return append(frame(1, &amqp.Begin{IncomingWindow: 10, OutgoingWindow: 10}), frame(1, &amqp.End{})...)
		},
		"links": func(i int) []byte {
			return append(frame(0, attach(amqp.Role(i%2 == 0), 0, "a")), frame(0, &amqp.Detach{Closed: true})...)
		},
	} {
		t.Run(name, func(t *testing.T) {
			runScript(t, Config{IdleTimeout: -1}, false, &recorder{}, func(peer *testPeer) {
				peer.helloSession()
				began, sent := time.Now(), 0
				for time.Since(began) <= floodTimeout {
					if _, err := peer.nc.Write(bytes.Join([][]byte{of(sent), of(sent + 1), of(sent + 2), of(sent + 3)}, nil)); err != nil {
						t.Fatalf("after %d frames and %v: %v; close error: %v", sent, time.Since(began), err, peer.lastClose().Error)
					}
					sent += 4
				}
				if limit := floodBurst + int(floodTimeout/time.Second+1)*floodRate; sent < floodBurst || sent > limit {
					t.Errorf("%d frames were read, want %d to %d", sent, floodBurst, limit)
				}
				if end := peer.lastClose(); condition(end.Error) != string(amqp.ErrCondResourceLimitExceeded) {
					t.Errorf("got close error %v, want resource-limit-exceeded", end.Error)
				}
				peer.nc.Close()
				time.Sleep(time.Second)
				peer.wantRun()
			})
		})
	}
}

// lastClose returns the connection's last frame, which must be a close.
func (peer *testPeer) lastClose() *amqp.Close {
	peer.t.Helper()
	synctest.Wait()
	peer.mu.Lock()
	defer peer.mu.Unlock()
	for last := []byte(nil); ; {
		f, rest, ok, err := amqp.NextFrame(peer.in, peer.max)
		if err != nil {
			peer.t.Fatal(err)
		}
		if ok {
			last, peer.in = f.Body, rest
			continue
		}
		p, _, err := amqp.DecodePerformative(last)
		if err != nil {
			peer.t.Fatal(err)
		}
		end, is := p.(*amqp.Close)
		if !is {
			peer.t.Fatalf("last frame is %s, want a close", show(p))
		}
		return end
	}
}

// One client of an edge can cause frames without effect on its uplink, which the other clients must not pay for.
func TestG15TrunkHasNoFloodLimit(t *testing.T) {
	runScript(t, Config{IdleTimeout: -1, Trunk: true}, false, &recorder{}, func(peer *testPeer) {
		peer.helloSession()
		began := time.Now()
		if _, err := peer.nc.Write(bytes.Repeat(amqp.AppendHeartbeat(nil), 3*floodBurst)); err != nil {
			t.Fatal(err)
		}
		if waited := time.Since(began); waited > 0 {
			t.Errorf("the trunk was not read for %v", waited)
		}
	})
}
