package dispatch

// scanMarks records how far the scan may still meet messages that are not new. Both marks only rise until the cursor is reset.
//
// Usually the scan is beyond both marks, and need not call Backlog.History. But if Rescan moves the scan back from seq 500 to 99,
// both marks rise to at least 500. The scan then checks the History of messages 100 to 500, to skip the settled messages.
type scanMarks struct {
	historyThrough uint64 // no message after this seq has a History, except messages that have an entry
	rescanThrough  uint64 // where the scan was before Rescan
}

// expectHistory records that a message up to seq may be settled or have been sent, even if the message has no entry.
func (m *scanMarks) expectHistory(seq uint64) { m.historyThrough = max(m.historyThrough, seq) }

// mayHaveHistory reports whether the scan must ask for the History of a message without an entry.
func (m *scanMarks) mayHaveHistory(seq uint64) bool { return seq <= m.historyThrough }

// beginRescan records that the scan moves back from seq, and has to file the entries up to seq again.
func (m *scanMarks) beginRescan(seq uint64) {
	// The scan will meet settled messages again, and needs the History to recognize them.
	m.expectHistory(seq)
	m.rescanThrough = max(m.rescanThrough, seq)
}

// isRescanning reports whether a scan that is at seq has yet to get back to where a rescan began.
func (m *scanMarks) isRescanning(seq uint64) bool { return seq < m.rescanThrough }
