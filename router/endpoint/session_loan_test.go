package endpoint

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
)

func TestG07BusySessionsShareTheMemoryForWideWindows(t *testing.T) {
	const frameSize, limit = 1024, 1 << 20
	const payload = frameSize - 32
	cfg := Config{Budget: NewBudget(limit), MaxFrameSize: frameSize, WindowBytes: 15 * frameSize, WidenWindow: true}
	// useHalf sends half of the initial window, and returns the bytes of the renewed one.
	useHalf := func(peer *testPeer, pause time.Duration) int {
		peer.receiver()
		for id := range uint32(minWindow / 2) {
			time.Sleep(pause)
			peer.write(0, settledTransfer(id), make([]byte, payload)...)
		}
		return int(next[*amqp.Flow](peer).IncomingWindow) * frameSize
	}
	slow := &recorder{credit: 1000}
	runScript(t, cfg, false, slow, func(peer *testPeer) {
		if window := useHalf(peer, time.Second); window != minWindow*frameSize {
			t.Errorf("a slow session got %d bytes", window)
		}
		var windows []int
		for range 8 {
			h := &recorder{credit: 1000}
			busy, end := peer.newPeer(cfg, h)
			defer end()
			windows = append(windows, useHalf(busy, 0))
			h.clearCalls()
		}
		if windows[0] < limit/10 || windows[7] > 2*minWindow*frameSize {
			t.Errorf("busy sessions got %v bytes, want about %d for the first and little for the last", windows, limit/8)
		}
		if lent := cfg.Budget.lentToWindows.Load(); lent > limit/4 {
			t.Errorf("%d of %d bytes are lent", lent, limit)
		}
		slow.clearCalls()
	})
	if lent := cfg.Budget.lentToWindows.Load(); lent != 0 {
		t.Errorf("%d bytes are still lent after the connections have ended", lent)
	}
}

func TestIdleSessionLosesItsWideWindow(t *testing.T) {
	const frameSize, limit = 1024, 1 << 20
	payload := make([]byte, frameSize-32)
	cfg := Config{Budget: NewBudget(limit), MaxFrameSize: frameSize, WindowBytes: 15 * frameSize, WidenWindow: true}
	h := &recorder{credit: 1000}
	runScript(t, cfg, false, h, func(peer *testPeer) {
		peer.receiver()
		var id uint32
		send := func(frames uint32) {
			for range frames {
				peer.write(0, settledTransfer(id), payload...)
				id++
			}
		}
		send(minWindow / 2)
		wide := next[*amqp.Flow](peer).IncomingWindow

		peer.write(0, firstTransfer(id), payload...)
		id++
		time.Sleep(5 * loanIdleTimeout)
		if cfg.Budget.lentToWindows.Load() == 0 {
			t.Error("the loan ended within a message")
		}
		peer.write(0, &amqp.Transfer{Settled: amqp.Some(true)})

		time.Sleep(loanIdleTimeout)
		if narrow := next[*amqp.Flow](peer).IncomingWindow; narrow != minWindow || wide < 4*minWindow {
			t.Errorf("the window went from %d to %d frames, want from a wide one to %d", wide, narrow, minWindow)
		}
		if lent := cfg.Budget.lentToWindows.Load(); lent != 0 {
			t.Errorf("the idle session still has %d bytes", lent)
		}

		// A blocking client reads the flow only after it has sent its next messages.
		session := h.rcv[0].Session()
		session.Throttle(true)
		send(wide - 2)
		synctest.Wait()
		if session.notified {
			t.Error("using the earlier window ended the session")
		}
		h.clearCalls()
	})
}

// A paused reader would stop the connection's other sessions, and end this one after Config.WriteTimeout.
func TestG16PeerThatKeepsToAWideWindowIsReadAndThenStopped(t *testing.T) {
	const frameSize, limit = 16 << 10, 64 << 20
	cfg := Config{Budget: NewBudget(limit), MaxFrameSize: frameSize, StreamThreshold: 1 << 20, MaxStreamLag: 1000,
		WindowBytes: minWindow * frameSize, WidenWindow: true}
	var tap *Tap
	h := &recorder{credit: 10, onDelivered: func(_ *Receiver, d *Delivery) { tap = d.Stream.Tap(0, cfg.StreamThreshold) }}
	runScript(t, cfg, false, h, func(peer *testPeer) {
		peer.receiver()
		session, frame := h.rcv[0].Session(), make([]byte, frameSize-64)
		peer.write(0, firstTransfer(0), frame...)
		sent := int64(len(frame))
		for synctest.Wait(); session.window > 0 && !session.paused && sent < limit; synctest.Wait() {
			peer.skipFlows()
			peer.write(0, &amqp.Transfer{More: true}, frame...)
			sent += int64(len(frame))
		}
		if session.paused || sent < limit/10 || sent > limit/4 || tap.Lag() != sent {
			t.Errorf("%d bytes were sent and %d read, want about %d; paused: %v", sent, tap.Lag(), limit/8, session.paused)
		}
		tap.Close()
		peer.skipFlows()
		h.clearCalls()
	})
}
