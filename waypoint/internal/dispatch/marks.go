package dispatch

// scanMarks saves the scan (the cursor's pass through the backlog, in order of seq) from calling Backlog.History for every
// message. That call tells whether a message is already settled or was sent before, and is normally needed only for a message
// that has no Entry and may not be new. scanMarks records up to which seq such messages can occur.
//
// Usually the scan is beyond both seqs below, so every message is new. But if Cursor.Rescan moves the scan back from seq 500 to
// 99, both seqs rise to at least 500. The scan then checks the History of messages 100 to 500, to skip the settled messages.
//
// Neither seq decreases until the cursor is reset. Despite the name, both are unrelated to the high-water mark.
type scanMarks struct {
	historyThrough uint64 // After historyThrough, every message that has no entry is new: neither settled nor sent before.
	rescanThrough  uint64 // the furthest position from which Cursor.Rescan has moved the scan back
}

// expectHistory records that a message up to seq may be settled or have been sent, even if the message has no entry.
func (m *scanMarks) expectHistory(seq uint64) { m.historyThrough = max(m.historyThrough, seq) }

// mayHaveHistory reports whether the scan must ask for the History of a message without an entry.
func (m *scanMarks) mayHaveHistory(seq uint64) bool { return seq <= m.historyThrough }

// beginRescan records that the scan, which had reached seq, is moving back to pass over the waiting messages again.
func (m *scanMarks) beginRescan(seq uint64) {
	// The scan will meet settled messages again, and needs the History to recognize them.
	m.expectHistory(seq)
	m.rescanThrough = max(m.rescanThrough, seq)
}

// isRescanning reports whether the scan, which is at seq, has yet to regain the position from which Cursor.Rescan moved it back.
func (m *scanMarks) isRescanning(seq uint64) bool { return seq < m.rescanThrough }
