package endpoint

import (
	"time"

	"golang.org/x/time/rate"

	"github.com/posthouse/posthouse/router/amqp"
)

// floodLimiter is a token bucket for unproductive frames: empty frames, flows with no transfer in either direction
// since the previous flow, dispositions that match no delivery, and frames discarded after an error. Begin and attach
// also count, because they cost the receiver more than the sender. Transfers are already bounded by windows and credit.
//
// A peer that exceeds the rate is read more slowly, so that it cannot monopolize a core, and is eventually
// disconnected.
type floodLimiter struct {
	bucket         *rate.Limiter // nil until the first such frame
	throttledSince time.Time     // zero if not throttled
}

const (
	floodBurst = 20_000
	floodRate  = 5_000 // frames per second
	// requestBytes is how many bytes of an attach count as a further request: its selector must be parsed.
	requestBytes = 512
	// A peer can ask for a flood of heartbeats. At intervals below frequentHeartbeats, each counts against its user as
	// heartbeatCost frames.
	frequentHeartbeats = 500 * time.Millisecond
	heartbeatCost      = 10
	// floodTimeout is how long a peer may be throttled before it is disconnected.
	floodTimeout = 30 * time.Second
)

// spend takes one token per frame. It returns how long to wait before reading again, and whether the peer has been
// throttled for longer than floodTimeout.
func (f *floodLimiter) spend(frames int, now time.Time) (wait time.Duration, expired bool) {
	if f.bucket == nil {
		f.bucket = rate.NewLimiter(floodRate, floodBurst)
	}
	if f.bucket.TokensAt(now) >= floodBurst/2 {
		f.throttledSince = time.Time{}
	}
	for ; frames > 0; frames -= floodBurst { // one reservation cannot exceed the burst
		wait = f.bucket.ReserveN(now, min(frames, floodBurst)).DelayFrom(now)
	}
	if wait > 0 && f.throttledSince.IsZero() {
		f.throttledSince = now
	}
	expired = !f.throttledSince.IsZero() && now.Sub(f.throttledSince) > floodTimeout
	return wait, expired
}

// limitFlood charges the unproductive frames just processed, and sleeps if the peer exceeds the rate.
func (rd *reader) limitFlood() {
	c := rd.c
	frames := rd.unproductiveFrames
	rd.unproductiveFrames = 0
	idle := frames == 0 && rd.requests.Load() == 0
	// The clients behind a trunk are limited where they connect. Slowing the trunk would let one of them stall all.
	if idle || c.cfg.Internal || c.cfg.Trunk {
		return
	}
	wait, expired := rd.flood.spend(frames, time.Now())
	if requests := rd.requests.Swap(0); c.charges.account != nil {
		// More connections must not buy a user more time.
		wait = max(wait, c.charges.account.Overhead.Reserve(uint64(frames)+uint64(requests)*c.cfg.RequestCost))
	}
	if expired {
		c.mu.Lock()
		c.failLocked(amqp.Errorf(amqp.ErrCondResourceLimitExceeded,
			"flood detected: for %v the peer sent more than %d frames per second that were begins, attaches or had no effect",
			floodTimeout, floodRate))
		c.mu.Unlock()
		rd.discardInput = true // do not even wait for the peer's close
	}
	if wait <= 0 {
		return
	}
	c.batch.Flush() // the connections in it must not wait for this one
	select {
	case <-time.After(wait):
		rd.lastFrame = time.Now() // time spent paused does not count as idle
	case <-c.closing.stop:
		time.Sleep(min(wait, 10*time.Millisecond)) // closing: further input is only discarded
	}
}

// CountRequest records work for the peer that costs about as much as an attach, and that moves no message. See
// Config.RequestCost. It is safe for concurrent use.
func (c *Conn) CountRequest() { c.rd.requests.Add(1) }

// dispositionWork measures what one disposition costs beyond its own bytes. A range can name every unsettled delivery
// again and again, and its state is copied for each of them.
type dispositionWork struct {
	deliveries int
	repeats    int // deliveries that it neither settled nor gave their first state
}

// What counts as one unproductive frame.
const (
	repeatsPerFrame    = 16
	stateBytesPerFrame = 1 << 10
)

func (w *dispositionWork) add(progress bool) {
	w.deliveries++
	if !progress {
		w.repeats++
	}
}

// frames returns the work as a number of unproductive frames.
func (w *dispositionWork) frames(state amqp.DeliveryState) int {
	if w.deliveries <= 1 {
		return 0
	}
	framesPerCopy := int(amqp.StateFootprint(state) / stateBytesPerFrame)
	// The reader sleeps for what it is charged, and must not miss its idle timeout because of one frame.
	return min(w.repeats/repeatsPerFrame+(w.deliveries-1)*framesPerCopy, floodBurst)
}
