package endpoint

import (
	"slices"
	"time"
)

// Window loans. A session window of Config.WindowBytes slows a fast peer in two ways. A distant peer can send only that many
// bytes per round trip, and the client library Proton copies all of a large message each time that the window reopens. So with
// Config.WidenWindow, a session that uses its window quickly borrows extra window, called a loan.
//
// Loans come out of the spare memory, which is half of the limit of Config.Budget, minus the bytes in use. All loans together
// take at most half of the spare memory, and a session borrows half of the amount that the other sessions have left. For example,
// an unused Budget of 256 MiB has 128 MiB spare, so loans can total 64 MiB: the first busy session borrows up to 32 MiB, and the
// second up to 16 MiB. Each byte that arrives repays one byte of the loan.
//
// Giving every session a wide window was rejected, because a few publishers then filled the memory during an outage, and could be
// stopped only by not reading their connections. Growing the window slowly, as TCP does, was rejected because Proton's copying
// costs the most in the first round trips, when the window would still be small.
//
// A session that is no longer busy loses its loan, because otherwise a pool of idle connections could hold all loans. This is the
// only case in which a window shrinks. The peer may use the wide window before reading the flow that narrows the window, so
// transfers within the old window are still tolerated.

// burstTime is the length of a burst. A session is busy, and may borrow, if it receives half of Config.WindowBytes in one burst.
const burstTime = time.Second

// loanIdleTimeout is how long a session keeps its loan after the session was last busy.
const loanIdleTimeout = 2 * time.Second

// windowLoan is the part of a session's window beyond Config.WindowBytes. It is guarded by Conn.mu.
type windowLoan struct {
	bytes      int64 // borrowed, and not yet repaid by received bytes
	burstBytes int64 // received since burstBegan
	burstBegan time.Time
	lastBusy   time.Time
	expiry     *time.Timer // calls Session.expireLoan; nil if no call is scheduled
}

func (w *windowLoan) received(cfg *Config, payload int64, now time.Time) {
	if now.Sub(w.burstBegan) > burstTime {
		w.burstBegan = now
		w.burstBytes = 0
	}
	w.burstBytes += payload
	if w.isBusy(cfg) {
		w.lastBusy = now
	}
	w.repay(cfg.Budget, payload)
}

func (w *windowLoan) isBusy(cfg *Config) bool { return w.burstBytes >= cfg.WindowBytes/2 }

// repay reduces the loan by up to n bytes, which other sessions can then borrow.
func (w *windowLoan) repay(budget *Budget, n int64) {
	if n = min(n, w.bytes); n > 0 {
		w.bytes -= n
		budget.lentToWindows.Add(-n)
	}
}

// end repays the whole loan. The session borrows again only after another burst.
func (w *windowLoan) end(budget *Budget) {
	w.repay(budget, w.bytes)
	w.burstBytes = 0
	if w.expiry != nil {
		w.expiry.Stop()
		w.expiry = nil
	}
}

// borrowLocked raises the loan of a busy session to at most maxBytes. The session takes only half of the amount that the other
// sessions have left, so that the next session can borrow too.
func (s *Session) borrowLocked(maxBytes int64) {
	cfg, w := &s.conn.cfg, &s.loan
	if !cfg.WidenWindow || !w.isBusy(cfg) {
		return
	}
	budget := cfg.Budget
	spare := budget.limit/2 - budget.used.Load()
	lentToOthers := budget.lentToWindows.Load() - w.bytes
	available := spare/2 - lentToOthers
	if more := min(available/2, maxBytes) - w.bytes; more > 0 {
		w.bytes += more
		budget.lentToWindows.Add(more)
	}
	if w.bytes > 0 && w.expiry == nil {
		w.expiry = time.AfterFunc(loanIdleTimeout, s.expireLoan)
	}
}

// expireLoan ends the loan and narrows the window, if the session has not been busy for loanIdleTimeout.
func (s *Session) expireLoan() {
	c := s.conn
	c.mu.Lock()
	defer c.mu.Unlock()
	if s.loan.expiry == nil {
		return // the session has ended
	}
	if remaining := loanIdleTimeout - time.Since(s.loan.lastBusy); remaining > 0 {
		s.loan.expiry.Reset(remaining)
		return
	}
	isWithinMessage := func(l *link) bool { return l != nil && l.rcv != nil && l.rcv.cur.open }
	if s.backpressuredLocked() || slices.ContainsFunc(s.byHandle, isWithinMessage) {
		// Keep the loan, because the peer is quiet but not idle. Either we are keeping the peer from sending, or the peer is in
		// the middle of a message, where Proton can stop for seconds to copy the message.
		s.loan.expiry.Reset(loanIdleTimeout)
		return
	}
	s.loan.end(c.cfg.Budget)
	s.narrowWindowLocked()
}
