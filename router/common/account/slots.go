package account

import (
	"context"
	"errors"
	"slices"
	"sync"
)

// ErrWaitingListFull is returned by [Slots.Acquire] to a caller that is rejected or evicted because too many callers are waiting.
var ErrWaitingListFull = errors.New("the waiting list is full")

// Slots is a fair semaphore for short pieces of work. Each caller gives a name, such as a user name, and the names are served
// round-robin.
//
// Each name has a line, which is a FIFO queue of waiting callers. A free slot goes to the next line in the rotation. A caller's
// wait therefore depends on the number of other names, but not on how many callers use those names. For example, if 100 callers
// are waiting as "a" when the first caller arrives as "b", at most one of the 100 gets a slot before "b" does.
//
// When more than MaxWaiting callers are waiting, the newest caller of the longest line gets ErrWaitingListFull. So one name
// cannot lock out the other names by filling the waiting list either.
//
// Set the exported fields before the first use. Slots is then safe for concurrent use.
type Slots struct {
	Count      int // the total number of slots
	PerName    int // the most slots that one name may hold; 0 means no limit
	MaxWaiting int // the most callers in all lines together; 0 means no limit

	mu       sync.Mutex
	lines    map[string]*slotLine // the lines of the names that hold or wait for a slot
	rotation []*slotLine          // exactly the lines that have waiters, in serving order
	held     int
	waiting  int
}

type slotLine struct {
	name    string
	held    int
	waiters []chan error // oldest first; each receives nil (a slot) or an error when it leaves the line
}

// Acquire waits for a slot. On success, the caller must call release exactly once. The error is either ErrWaitingListFull or
// ctx.Err().
func (s *Slots) Acquire(ctx context.Context, name string) (release func(), err error) {
	result := make(chan error, 1)
	line := s.join(name, result)
	select {
	case err = <-result:
	case <-ctx.Done():
		s.mu.Lock()
		if i := slices.Index(line.waiters, result); i >= 0 {
			s.answerLocked(line, i, ctx.Err())
		}
		s.mu.Unlock()
		err = <-result // nil if the slot was granted in the meantime
	}
	if err != nil {
		return nil, err
	}
	return func() { s.release(line) }, nil
}

func (s *Slots) join(name string, result chan error) *slotLine {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.lines == nil {
		s.lines = map[string]*slotLine{}
	}
	line := s.lines[name]
	if line == nil {
		line = &slotLine{name: name}
		s.lines[name] = line
	}
	if len(line.waiters) == 0 {
		s.rotation = append(s.rotation, line)
	}
	line.waiters = append(line.waiters, result)
	s.waiting++
	s.grantLocked()

	if s.MaxWaiting > 0 && s.waiting > s.MaxWaiting {
		longest := line
		for _, other := range s.rotation {
			if len(other.waiters) > len(longest.waiters) {
				longest = other
			}
		}
		s.answerLocked(longest, len(longest.waiters)-1, ErrWaitingListFull)
	}
	return line
}

func (s *Slots) release(line *slotLine) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.held--
	line.held--
	s.forgetIfUnusedLocked(line)
	s.grantLocked()
}

// grantLocked gives a free slot, if there is one, to the next line that is below PerName. One grant per call is enough, because
// grantLocked runs after each new waiter and each release.
func (s *Slots) grantLocked() {
	if s.held >= s.Count {
		return
	}
	next := slices.IndexFunc(s.rotation, func(l *slotLine) bool { return s.PerName == 0 || l.held < s.PerName })
	if next < 0 {
		return
	}
	line := s.rotation[next]
	s.rotation = append(slices.Delete(s.rotation, next, next+1), line)
	s.held++
	line.held++
	s.answerLocked(line, 0, nil)
}

// answerLocked sends err to the line's i-th waiter, and removes the waiter from the line. A nil err grants a slot.
func (s *Slots) answerLocked(line *slotLine, i int, err error) {
	line.waiters[i] <- err
	line.waiters = slices.Delete(line.waiters, i, i+1)
	s.waiting--
	if len(line.waiters) == 0 {
		s.rotation = slices.DeleteFunc(s.rotation, func(l *slotLine) bool { return l == line })
	}
	s.forgetIfUnusedLocked(line)
}

func (s *Slots) forgetIfUnusedLocked(line *slotLine) {
	if line.held == 0 && len(line.waiters) == 0 {
		delete(s.lines, line.name)
	}
}
