package shard

// Priority is the priority in a message's header (AMQP 3.2.1) minus the default of 4, so that the default is the zero value.
type Priority int8

// There are ten priorities, as in JMS.
const (
	MinPriority Priority = -4
	MaxPriority Priority = 5
)

// PriorityOf converts the priority in a header. Values above 9 count as 9.
func PriorityOf(header uint8) Priority {
	return Priority(min(int(header)+int(MinPriority), int(MaxPriority)))
}

// Level returns the priority as in a header, from 0 to 9.
func (p Priority) Level() int { return int(p - MinPriority) }

func isPriority(n int32) bool { return int32(MinPriority) <= n && n <= int32(MaxPriority) }
