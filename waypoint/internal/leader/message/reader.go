package message

import (
	"sync"
	"time"

	"github.com/posthouse/posthouse/router/common/queue"
	"github.com/posthouse/posthouse/waypoint/internal/loop"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

// ReaderGoroutines is the size of the Reader that dispatch uses. With more than one goroutine, a slow read does not block all
// others.
const ReaderGoroutines = 2

// NoUser is the user name for Reader jobs that serve the whole shard. All such jobs share one turn in the Reader's round-robin,
// so a component must queue only one at a time.
const NoUser = ""

// Reader is a pool of goroutines that read from disk, so that dispatch never blocks the leader's event loop.
//
// The queue serves users round-robin. One user can queue a job for each of many subscriptions and links, and would delay all
// other users if jobs ran in the order of arrival (G15).
type Reader struct {
	machine *shard.Machine
	hook    func(step string) // called before each job, so that tests can intervene
	running []loop.Stopwatch  // times each goroutine's job
	wg      sync.WaitGroup

	mu       sync.Mutex
	nonEmpty sync.Cond
	jobs     queue.Fair[string, func(*shard.Machine)] // by user
	closed   bool
}

// NewReader starts the goroutines, which call hook("read") before each job. Close stops them.
func NewReader(m *shard.Machine, goroutines int, hook func(string)) *Reader {
	r := &Reader{machine: m, hook: hook, running: make([]loop.Stopwatch, goroutines)}
	r.nonEmpty.L = &r.mu
	for i := range r.running {
		r.wg.Go(func() { r.run(&r.running[i]) })
	}
	return r
}

// Do queues a user's job for one of the goroutines.
func (r *Reader) Do(user string, job func(*shard.Machine)) {
	r.mu.Lock()
	r.jobs.Push(user, job)
	r.mu.Unlock()
	r.nonEmpty.Signal()
}

// Busy returns the age of the oldest running job.
func (r *Reader) Busy() (oldest time.Duration) {
	for i := range r.running {
		oldest = max(oldest, r.running[i].Elapsed())
	}
	return oldest
}

// Close waits for the running jobs. Queued jobs are discarded.
func (r *Reader) Close() {
	r.mu.Lock()
	r.closed = true
	r.mu.Unlock()
	r.nonEmpty.Broadcast()
	r.wg.Wait()
}

func (r *Reader) run(running *loop.Stopwatch) {
	for {
		r.mu.Lock()
		for r.jobs.IsEmpty() && !r.closed {
			r.nonEmpty.Wait()
		}
		if r.closed {
			r.mu.Unlock()
			return
		}
		job := r.jobs.Pop()
		r.mu.Unlock()
		running.Start()
		r.hook("read")
		job(r.machine)
		running.Stop()
	}
}
