package endpoint

import (
	"time"

	"golang.org/x/time/rate"

	"github.com/posthouse/posthouse/router/amqp"
)

// floodLimiter keeps a peer from monopolizing a core with frames that move no message. It is a token bucket for these
// "unproductive" frames:
//   - empty frames (heartbeats)
//   - flows with no transfer in either direction since the previous flow
//   - dispositions that match no delivery
//   - frames that are discarded after an error
//   - begins and attaches, which cost more to process than to send
//
// Transfers do not count, because windows and credit already bound them.
//
// A peer that exceeds the rate is read more slowly, and is eventually disconnected. For example, a peer that sends 10,000 empty
// frames per second uses up floodBurst in 4 s, is then throttled to 5,000 frames per second, and is disconnected 30 s later.
type floodLimiter struct {
	bucket         *rate.Limiter // nil until the first unproductive frame
	throttledSince time.Time     // zero if not throttled
}

const (
	floodBurst = 20_000
	floodRate  = 5_000 // frames per second
	// An attach counts as one more request (see Conn.CountRequest) for every requestBytes bytes of its size, because a long
	// selector takes long to parse.
	requestBytes = 512
	// A peer can make this side send a flood of heartbeats by advertising a short idle timeout. If the heartbeat interval is
	// below frequentHeartbeats, each heartbeat therefore takes heartbeatCost tokens from Account.Overhead, the user's rate limit
	// for work that moves no message.
	frequentHeartbeats = 500 * time.Millisecond
	heartbeatCost      = 10
	// floodTimeout is how long a peer may be throttled before being disconnected.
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
	// Never throttle a trunk (a connection that carries many clients' messages), because a single client could then stall all the
	// others. Each client is limited by the router that it connects to.
	if idle || c.cfg.isBetweenNodes() {
		return
	}
	wait, expired := rd.flood.spend(frames, time.Now())
	if requests := rd.requests.Swap(0); c.charges.account != nil {
		// Also apply the user's rate limit, so that opening more connections does not buy the user more CPU time.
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
	c.batch.Flush() // the writers in the batch must not wait while this reader sleeps
	select {
	case <-time.After(wait):
		rd.lastFrame = time.Now() // time spent paused does not count as idle
	case <-c.closing.stop:
		time.Sleep(min(wait, 10*time.Millisecond)) // The connection is closing and only discards input, so a short sleep is enough.
	}
}

// CountRequest records a request: work for the peer that moves no message and costs about as much as an attach. Each request
// takes Config.RequestCost tokens from the user's rate limit. CountRequest is safe for concurrent use.
func (c *Conn) CountRequest() { c.rd.requests.Add(1) }

// dispositionWork measures the cost of processing a disposition, which can far exceed the size of the frame. A peer can name all
// unsettled deliveries in a single range, over and over, and the engine copies the disposition's state for each delivery. For
// example, a disposition that sets a small state for 1,600 deliveries that already have a state counts as 100 unproductive
// frames.
type dispositionWork struct {
	deliveries int
	repeats    int // deliveries that the disposition neither settled nor gave a first state
}

// The amounts of dispositionWork that each count as one unproductive frame.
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
	// Cap the result, because the reader sleeps in proportion to it. Otherwise a single frame could make the reader sleep past
	// the idle timeout.
	return min(w.repeats/repeatsPerFrame+(w.deliveries-1)*framesPerCopy, floodBurst)
}
