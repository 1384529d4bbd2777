package dispatch

// scanMarks says what the scan must expect of the messages ahead of it. Both marks only rise until the cursor is reset.
//
// Usually the scan is beyond both, and so meets only new messages, about which it need not ask the Backlog.
type scanMarks struct {
	historyThrough uint64 // no message after this seq has a History, unless it has an entry
	rescanThrough  uint64 // where the scan was when Rescan moved it back
}

// expectHistory records that a message up to seq may be settled or have been sent, although it has no entry.
func (m *scanMarks) expectHistory(seq uint64) { m.historyThrough = max(m.historyThrough, seq) }

// mayHaveHistory reports whether the scan must ask for the History of a message without an entry.
func (m *scanMarks) mayHaveHistory(seq uint64) bool { return seq <= m.historyThrough }

// beginRescan records that the scan moves back from seq, and leaves entries ahead that it has to file again.
func (m *scanMarks) beginRescan(seq uint64) {
	// The scan will meet settled messages again, and only their History tells it to skip them.
	m.expectHistory(seq)
	m.rescanThrough = max(m.rescanThrough, seq)
}

// isRescanning reports whether a scan that is at seq has yet to get back to where a rescan began.
func (m *scanMarks) isRescanning(seq uint64) bool { return seq < m.rescanThrough }
