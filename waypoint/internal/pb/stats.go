package pb

// HasMessages reports whether a cursor has a backlog or recoverable dropped messages. s may be nil.
func (s *CursorStats) HasMessages() bool {
	return s.GetMessages() > 0 || s.GetRecoverable().GetMessages() > 0
}
