package batch

import "time"

// MaxHold is how long the leader holds a batch that has only acknowledgements. The manual promises 25 ms, and a timer may fire a
// millisecond late.
const MaxHold = 24 * time.Millisecond

// Hold keeps a batch open while it has only acknowledgements (accepted outcomes) that nobody waits for, so that these share a
// command with later work. For example, a topic gets a message every 20 ms. Each acknowledgement is then committed with the next
// publish, which halves the number of commands.
//
// The leader goes on building a held batch in each step, and proposes the batch as soon as a component adds another operation.
// That is safe because no command is applied meanwhile, so the state that the batch was built on does not change. The obvious
// alternative, to leave the acknowledgements out of the batch until there is other work, would let the components count
// acknowledged messages against the limits, and drop other messages needlessly.
//
// The zero value holds no batch.
type Hold struct {
	deadline  time.Time // zero unless a batch is held
	isAwaited bool
}

// Release records that something waits for the commit of the acknowledgements, so that the batch that is held or built next is
// proposed at once.
func (h *Hold) Release() { h.isAwaited = true }

// IsHolding reports whether a batch is held.
func (h *Hold) IsHolding() bool { return !h.deadline.IsZero() }

// Keeps reports whether b, which has just been built or extended, is to stay open.
func (h *Hold) Keeps(b *Batch, now time.Time) bool {
	if !h.IsHolding() {
		h.deadline = now.Add(MaxHold)
	}
	others := b.Cmd
	others.Ack = nil
	if len(b.Cmd.Ack) > 0 && others.Empty() && h.Remaining(now) > 0 {
		return true
	}
	*h = Hold{}
	return false
}

// Remaining returns how much longer the held batch may wait.
func (h *Hold) Remaining(now time.Time) time.Duration {
	if h.isAwaited {
		return 0
	}
	return h.deadline.Sub(now)
}
