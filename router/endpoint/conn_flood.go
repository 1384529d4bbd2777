package endpoint

import (
	"time"

	"github.com/posthouse/posthouse/router/amqp"
)

// idling bounds the frames of a peer that get nothing done: empty ones, flows between which no transfer went either way, dispositions of
// nothing, what comes behind a mistake; and begins and attaches, which cost more than the peer pays for them. A peer may send so many at once and so many a second; then it is read no
// faster, so that it takes no core from others, and in the end not at all. Transfers are bounded by windows and credit.
type idling struct {
	left  float64   // frames that may come now
	at    time.Time // when left was right
	since time.Time // it has been read more slowly since then; zero: it has not
}

const (
	floodBurst = 20_000
	floodRate  = 5_000 // a second
	// floodPatience is how long a peer may go on like that.
	floodPatience = 30 * time.Second
)

// spend takes frames off what may come now, and says how long to wait until the next; and whether it has gone on for too long.
func (f *idling) spend(frames int, now time.Time) (wait time.Duration, over bool) {
	if f.at.IsZero() {
		f.left = floodBurst
	}
	f.left = min(f.left+now.Sub(f.at).Seconds()*floodRate, floodBurst)
	f.at = now
	if f.left >= floodBurst/2 {
		f.since = time.Time{}
	}
	f.left -= float64(frames)
	if f.left < 0 && f.since.IsZero() {
		f.since = now
	}
	over = !f.since.IsZero() && now.Sub(f.since) > floodPatience
	if f.left >= 0 {
		return 0, over
	}
	return time.Duration(-f.left / floodRate * float64(time.Second)), over
}

// pace slows down a peer that floods. It returns when the next frames may be read.
func (rd *reader) pace() {
	c := rd.c
	frames := rd.idleFrames
	rd.idleFrames = 0
	if frames == 0 || c.cfg.Internal {
		return
	}
	wait, over := rd.idling.spend(frames, time.Now())
	if over {
		c.mu.Lock()
		c.failLocked(amqp.Errorf(amqp.ErrCondResourceLimitExceeded, "for %v there were more than %d frames a second that get nothing done, or begin and attach", floodPatience, floodRate))
		c.mu.Unlock()
		rd.garbage = true // not even its close is waited for
	}
	if wait <= 0 {
		return
	}
	t := time.NewTimer(wait)
	defer t.Stop()
	select {
	case <-t.C:
	case <-c.stop:
		time.Sleep(min(wait, 10*time.Millisecond)) // what it still sends is only forgotten
	}
}
