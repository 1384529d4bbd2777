package move

const (
	// MinStepMessages is how many messages a step may have whatever their size, so that a few large messages that the destination
	// refuses do not hold up all others. Job.Run bounds the memory of such a step.
	MinStepMessages = 100
	// messageOverhead is what a message counts in addition to its size: about its dead-letter annotation and deduplication key.
	messageOverhead = 512
)

// Step counts the messages that move together, in a Job or for one request to requeue. Each step waits for a commit at the
// destination, so a step should fill a Raft command. For example, a step has about 1,260 messages of 256 bytes.
type Step struct {
	messages int
	bytes    uint64
}

// Add counts a message of the given size in bytes.
func (s *Step) Add(size uint64) {
	s.messages++
	s.bytes += size + messageOverhead
}

// IsFull reports whether further messages must wait for the next step.
func (s *Step) IsFull() bool { return s.messages >= MinStepMessages && s.bytes >= maxMoveBytes }
