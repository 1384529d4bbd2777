package message

import (
	"sync"
	"time"

	"github.com/posthouse/posthouse/waypoint/internal/loop"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

// ReaderGoroutines is more than one so that a slow read does not hold up all others.
const ReaderGoroutines = 2

// Reader is a pool of goroutines that read from disk, so that dispatch never blocks the loop.
type Reader struct {
	machine *shard.Machine
	hook    func(step string)                // Config.TestHook
	running [ReaderGoroutines]loop.Stopwatch // times each goroutine's job
	wg      sync.WaitGroup

	mu       sync.Mutex
	nonEmpty sync.Cond
	jobs     []func(*shard.Machine)
	closed   bool
}

// NewReader starts the goroutines, which call hook("read") before each job. Close stops them.
func NewReader(m *shard.Machine, hook func(string)) *Reader {
	r := &Reader{machine: m, hook: hook}
	r.nonEmpty.L = &r.mu
	for i := range ReaderGoroutines {
		r.wg.Go(func() { r.run(&r.running[i]) })
	}
	return r
}

// Do queues a job for one of the goroutines.
func (r *Reader) Do(job func(*shard.Machine)) {
	r.mu.Lock()
	r.jobs = append(r.jobs, job)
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

// Close discards the queued jobs and waits for the running ones.
func (r *Reader) Close() {
	r.mu.Lock()
	r.closed = true
	r.jobs = nil
	r.mu.Unlock()
	r.nonEmpty.Broadcast()
	r.wg.Wait()
}

func (r *Reader) run(running *loop.Stopwatch) {
	for {
		r.mu.Lock()
		for len(r.jobs) == 0 && !r.closed {
			r.nonEmpty.Wait()
		}
		if r.closed {
			r.mu.Unlock()
			return
		}
		job := r.jobs[0]
		r.jobs[0] = nil
		r.jobs = r.jobs[1:]
		r.mu.Unlock()
		running.Start()
		r.hook("read")
		job(r.machine)
		running.Stop()
	}
}
