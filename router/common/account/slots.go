package account

import (
	"context"
	"errors"
	"slices"
	"sync"
)

// ErrWaitingListFull is returned to a caller for whom [Slots] has no room to wait.
var ErrWaitingListFull = errors.New("the waiting list is full")

// Slots is a semaphore for short work, at which callers take turns by name.
//
// Each name has a line of its own, and a free slot goes to the next line in rotation. So the wait of a caller depends on
// the number of other names, but not on how many callers they have. A full waiting list refuses the newest caller of
// the longest line, so one name cannot keep the others from waiting either.
//
// Set the exported fields before the first use. Slots is then safe for concurrent use.
type Slots struct {
	Count      int // slots in all
	PerName    int // slots that one name may hold; 0 allows all
	MaxWaiting int // callers in all lines together; 0 if the owner bounds them

	mu       sync.Mutex
	lines    map[string]*slotLine // of the names that hold a slot or wait
	rotation []*slotLine          // exactly the lines that have waiters, the next one first
	held     int
	waiting  int
}

type slotLine struct {
	name    string
	held    int
	waiters []chan error // oldest first; each receives one value, when it leaves the line
}

// Acquire waits for a slot. The caller must call release once, unless the error is ErrWaitingListFull or that of ctx.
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

// grantLocked gives out at most one slot. That suffices, because it runs after each new waiter and each release.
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

// answerLocked ends the wait of the line's i-th caller.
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
