package endpoint

import "time"

// A window of Config.WindowBytes limits a distant peer to that much per round trip, and Proton copies all of a large message
// each time that the window reopens. So with Config.WidenWindow, a session that uses its window quickly borrows a wider one.
//
// A granted window cannot be taken back. The loans of all sessions therefore share a part of the spare memory, and each byte
// that arrives repays one. Giving every session a wide window was rejected: a few publishers then filled the memory during an
// outage, and could be stopped only by not reading their connections. Growing it slowly, as TCP does, was rejected too,
// because the first round trips cost Proton the most.

// burstTime is the time within which a session must use half of Config.WindowBytes in order to borrow.
const burstTime = time.Second

// windowLoan is the part of a session's window beyond Config.WindowBytes. Conn.mu guards it.
type windowLoan struct {
	bytes      int64 // granted, and not yet received
	burstBytes int64 // received since burstBegan
	burstBegan time.Time
}

// received records a frame's payload, in bytes.
func (w *windowLoan) received(budget *Budget, payload int64, now time.Time) {
	if now.Sub(w.burstBegan) > burstTime {
		w.burstBegan = now
		w.burstBytes = 0
	}
	w.burstBytes += payload
	w.repay(budget, payload)
}

// repay returns up to n bytes.
func (w *windowLoan) repay(budget *Budget, n int64) {
	if n = min(n, w.bytes); n > 0 {
		w.bytes -= n
		budget.lentToWindows.Add(-n)
	}
}

// topUp raises the loan of a busy session to at most useful bytes. It takes half of what the other sessions have left, so that
// the next one finds something too.
func (w *windowLoan) topUp(cfg *Config, useful int64) {
	isBusy := w.burstBytes >= cfg.WindowBytes/2
	if !cfg.WidenWindow || !isBusy {
		return
	}
	budget := cfg.Budget
	spare := budget.limit/2 - budget.used.Load() // before any user is Crowded
	lentToOthers := budget.lentToWindows.Load() - w.bytes
	available := spare/2 - lentToOthers
	if more := min(available/2, useful) - w.bytes; more > 0 {
		w.bytes += more
		budget.lentToWindows.Add(more)
	}
}
