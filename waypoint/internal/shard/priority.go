package shard

import (
	"slices"

	"github.com/posthouse/posthouse/waypoint/internal/pb"
)

// Priority is the priority in a message's header (AMQP 3.2.1) minus the default of 4, so that the default is the zero value.
type Priority int8

// There are ten priorities, as in JMS.
const (
	MinPriority Priority = -4
	MaxPriority Priority = 5

	NumPriorities = int(MaxPriority-MinPriority) + 1
)

// PriorityOf converts the priority in a header. Values above 9 count as 9.
func PriorityOf(header uint8) Priority {
	return Priority(min(int(header)+int(MinPriority), int(MaxPriority)))
}

// Level returns the priority as in a header, from 0 to 9.
func (p Priority) Level() int { return int(p - MinPriority) }

func isPriority(n int32) bool { return int32(MinPriority) <= n && n <= int32(MaxPriority) }

// PriorityMarks holds a subscription's high-water mark for each Priority.Level, or is nil. A high-water mark is the seq (sequence
// number) up to which messages may have been delivered, and tells a new leader which messages to flag as redelivered (G4). The
// subscription's cursor (its state in the shard) also has one mark for all priorities. A message may have been delivered if its
// seq is at or below either the cursor's mark or the mark of the message's priority.
//
// The cursor's mark alone would be too coarse, because urgent messages overtake others. Delivering one urgent message at seq
// 1,000 would make a new leader flag the whole backlog below 1,000 as redelivered.
type PriorityMarks []uint64

// At returns the mark of a priority.
func (m PriorityMarks) At(p Priority) uint64 {
	if m == nil {
		return 0
	}
	return m[p.Level()]
}

// Max returns the highest mark.
func (m PriorityMarks) Max() uint64 {
	if m == nil {
		return 0
	}
	return slices.Max(m)
}

// Raise makes the mark of a priority at least seq.
func (m *PriorityMarks) Raise(p Priority, seq uint64) {
	if *m == nil {
		*m = make(PriorityMarks, NumPriorities)
	}
	(*m)[p.Level()] = max(m.At(p), seq)
}

// priorityRecords holds a cursor's high-water mark and interruptions for each Priority.Level. The slice is nil until a priority
// gets a mark. The records are kept even if the subscription later turns priority delivery off.
type priorityRecords []priorityRecord

type priorityRecord struct {
	mark uint64
	// interruptions records how often a router was lost while messages of this priority may have been in flight to it. When such
	// a message is redelivered, that number is added to its delivery-count. A loss counts only for the seqs up to the higher of
	// this priority's mark and the cursor's mark at that time, because later messages cannot have been sent; see
	// cursor.interrupt.
	interruptions interruptions
}

func (records priorityRecords) marks() (marks PriorityMarks) {
	for _, r := range records {
		marks = append(marks, r.mark)
	}
	return marks
}

func (records priorityRecords) lowerMarks(seq uint64) {
	for i := range records {
		records[i].mark = min(records[i].mark, seq)
	}
}

func (records priorityRecords) proto() (list []*pb.ShardCursorRecord_Priority) {
	for _, r := range records {
		list = append(list, &pb.ShardCursorRecord_Priority{Mark: r.mark, Interruptions: r.interruptions.proto()})
	}
	return list
}

func prioritiesFromProto(list []*pb.ShardCursorRecord_Priority) (records priorityRecords, ok bool) {
	for _, x := range list {
		records = append(records, priorityRecord{mark: x.Mark, interruptions: interruptionsFromProto(x.Interruptions)})
	}
	return records, records == nil || len(records) == NumPriorities
}

func (ac *applyContext) raisePriorityMarks(x *RaiseHighWaterMark) {
	c := ac.m.cursors[x.Sub]
	if c == nil || len(x.PriorityMarks) != NumPriorities {
		return
	}
	for len(c.priorities) < NumPriorities {
		c.priorities = append(c.priorities, priorityRecord{interruptions: slices.Clone(c.interruptions)})
	}
	for i, mark := range x.PriorityMarks {
		c.priorities[i].mark = max(c.priorities[i].mark, mark)
	}
	ac.touch(c, dirtyCursor)
}
