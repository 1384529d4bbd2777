package leader

import (
	"sync"
	"time"

	"github.com/posthouse/posthouse/waypoint/internal/loop"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

// readerGoroutines is more than one so that a slow read does not hold up all others.
const readerGoroutines = 2

// reader is a pool of goroutines that read from disk, so that dispatch never blocks the loop.
type reader struct {
	machine *shard.Machine
	hook    func(step string)                // Config.TestHook
	running [readerGoroutines]loop.Stopwatch // times each goroutine's job
	wg      sync.WaitGroup

	mu       sync.Mutex
	nonEmpty sync.Cond
	jobs     []func(*shard.Machine)
	closed   bool
}

func newReader(m *shard.Machine, hook func(string)) *reader {
	r := &reader{machine: m, hook: hook}
	r.nonEmpty.L = &r.mu
	for i := range readerGoroutines {
		r.wg.Go(func() { r.run(&r.running[i]) })
	}
	return r
}

// do queues a job for one of the goroutines.
func (r *reader) do(job func(*shard.Machine)) {
	r.mu.Lock()
	r.jobs = append(r.jobs, job)
	r.mu.Unlock()
	r.nonEmpty.Signal()
}

// busy returns the age of the oldest running job.
func (r *reader) busy() (oldest time.Duration) {
	for i := range r.running {
		oldest = max(oldest, r.running[i].Elapsed())
	}
	return oldest
}

// close discards the queued jobs and waits for the running ones.
func (r *reader) close() {
	r.mu.Lock()
	r.closed = true
	r.jobs = nil
	r.mu.Unlock()
	r.nonEmpty.Broadcast()
	r.wg.Wait()
}

func (r *reader) run(running *loop.Stopwatch) {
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
