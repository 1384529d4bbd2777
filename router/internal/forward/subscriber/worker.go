package subscriber

import (
	"runtime"
	"slices"
	"sync"
	"time"
	"unsafe"

	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/forward/delivery"
)

// worker keeps one user's many or costly subscribers from delaying other users. Normally the goroutine that read a topic message,
// called the distributor, gives each subscriber its copy. But the distributor may spend only a limited time on each user, and
// leaves the user's remaining subscribers to that user's worker, as a job (group.go). The worker has one goroutine while there
// are jobs.
//
// To a publisher, the worker's backlog behaves like a subscriber's buffer. A queued message is accepted. While the subscribers
// are consuming, the message also "paces" the publisher, that is, holds one unit of the publisher's credit. If the message does
// not fit or waits too long, it is dropped for these subscribers only.
type worker struct {
	set *Set

	mu       sync.Mutex
	incoming []*fanoutJob // not yet seen by the goroutine
	bytes    int64        // total size of the unfinished jobs
	running  bool
}

// fanoutJob is a message that still has to be offered to some members of a Group (one user's subscribers to one address). The job
// holds a reference to the delivery.
type fanoutJob struct {
	d     *delivery.Delivery
	group *Group
	// The range of the members' serial numbers (Group.between). A list of the members would keep detached links in memory.
	first, last uint64
	size        int64
	budget      *endpoint.Budget // the budget of the group's user
	added       int64            // when the job was queued, in Set.ticks
	paced       bool             // the job paces the publisher (Delivery.AddWaiter)
	work        time.Duration    // the work done so far
}

const (
	// workerMemoryShare bounds one worker's backlog to an eighth of the router's memory budget. For a message that holds its
	// publisher's credit, the bound is a quarter.
	workerMemoryShare = 8
	// jobOverhead is the bytes that a job holds besides the payload.
	jobOverhead = delivery.BufferedOverhead + int64(unsafe.Sizeof(fanoutJob{}))
	// workSlice is how long a worker runs before applying timeouts and yielding to other goroutines.
	workSlice = time.Millisecond
)

// hasJobFrom reports whether the worker has a message from a connection for a group.
func (w *worker) hasJobFrom(g *Group, conn uint64) bool {
	if g.jobs.Load() == 0 {
		return false
	}
	w.mu.Lock()
	defer w.mu.Unlock()
	return g.jobsByConn[conn] > 0
}

// add queues a job that offers d to the members that the distributor has left unserved. work is the time that the distributor has
// already spent. Only the distributor may call add.
func (w *worker) add(g *Group, left []*Subscriber, work time.Duration, d *delivery.Delivery, b *endpoint.Batch) {
	job := &fanoutJob{
		d: d, group: g, first: left[0].joined, last: left[len(left)-1].joined,
		size: int64(d.Content.Size()) + jobOverhead, added: w.set.ticks.Load(), work: work,
	}
	if g.wildcard {
		// A wildcard subscriber's copy must name the address to which the message was published. Add the address here, on the
		// distributor, so that workers never modify the content that they share.
		job.size += int64(d.Content.AddAddress(d.Address))
	}
	job.budget = left[0].buffer.Memory.Budget
	d.RetainBuffered(job.budget)
	job.budget.Hold(d.Content.Buffer())
	if d.OnEnqueue {
		// Treat the job like a copy in a subscriber's buffer: the message is accepted now, and may pace the publisher.
		d.Record(delivery.Accepted, b)
		job.paced = job.mayPace(job.added) && d.AddWaiter()
	} else {
		d.AddPart()
	}
	if cause := w.push(job); cause != delivery.NotDropped {
		w.drop(job, cause, b)
	}
}

// push queues a job. It returns the cause if the job must be dropped instead.
func (w *worker) push(job *fanoutJob) delivery.Cause {
	limit := job.budget.Limit() / workerMemoryShare
	if job.paced || !job.d.OnEnqueue {
		limit *= 2
	}
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.bytes >= limit {
		return delivery.DropWork
	}
	if job.budget.Exhausted() {
		return delivery.DropMemory
	}
	g := job.group
	if g.jobsByConn == nil {
		g.jobsByConn = map[uint64]int{}
	}
	g.jobsByConn[job.d.Conn]++
	g.jobs.Add(1)
	w.bytes += job.size
	w.incoming = append(w.incoming, job)
	if !w.running {
		w.running = true
		w.set.Go(w.run)
	}
	return delivery.NotDropped
}

// remove undoes the accounting of push.
func (w *worker) remove(job *fanoutJob) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.bytes -= job.size
	g := job.group
	g.jobsByConn[job.d.Conn]--
	if g.jobsByConn[job.d.Conn] == 0 {
		delete(g.jobsByConn, job.d.Conn)
	}
	if g.jobs.Add(-1) == 0 {
		g.jobsByConn = nil
	}
}

// take appends the incoming jobs to jobs. If the result is empty, the goroutine must end.
func (w *worker) take(jobs []*fanoutJob) []*fanoutJob {
	w.mu.Lock()
	defer w.mu.Unlock()
	jobs = append(jobs, w.incoming...)
	w.incoming = nil
	w.running = len(jobs) > 0
	return jobs
}

func (w *worker) run() {
	var batch endpoint.Batch
	defer batch.Flush()
	var meter workMeter
	swept := w.set.ticks.Load()
	for jobs := w.take(nil); len(jobs) > 0; jobs = w.take(jobs) {
		if now := w.set.ticks.Load(); now != swept {
			// Apply the timeouts once per tick. That may drop every job, so the loop checks again.
			swept = now
			jobs = slices.DeleteFunc(jobs, func(job *fanoutJob) bool { return w.expire(job, now, &batch) })
			batch.Flush()
			continue
		}
		job := jobs[0]
		left, work := offerWithin(job.group.between(job.first, job.last), workSlice, job.d, &batch)
		job.work += work
		meter.record(work, false, &batch)
		if len(left) > 0 {
			// workSlice is used up. The job stays first, which preserves the order, and resumes at the next member.
			job.first = left[0].joined
			runtime.Gosched()
			continue
		}
		job.group.servedAt.Store(swept)
		job.group.lastWork.Store(int64(job.work))
		w.remove(job)
		// The job itself adds nothing to the message's outcome, because each copy reports its own result.
		job.finish(delivery.NoReceiver, &batch)
		jobs[0] = nil
		jobs = jobs[1:]
	}
}

// expire applies the timeouts to a job, and reports whether the job was dropped.
func (w *worker) expire(job *fanoutJob, now int64, b *endpoint.Batch) bool {
	if job.paced && job.d.IsPaced() && job.mayPace(now) {
		// A job that holds its publisher's credit does not expire.
		return false
	}
	job.unpace(b)
	if time.Duration(now-job.added)*TickInterval <= w.set.Window.Timeout {
		return false
	}
	w.remove(job)
	w.drop(job, delivery.DropWork, b)
	return true
}

// drop drops a job, and counts a dropped copy for each remaining member. The count is an upper bound, because the members'
// selectors are not evaluated.
func (w *worker) drop(job *fanoutJob, cause delivery.Cause, b *endpoint.Batch) {
	copies := len(job.group.between(job.first, job.last))
	w.set.Metrics.Dropped(cause, copies*job.d.Messages())
	job.group.dropped.Add(uint64(job.d.Messages()))
	job.finish(delivery.Released, b)
}

// mayPace reports whether the publisher should wait for the job.
func (job *fanoutJob) mayPace(now int64) bool {
	g := job.group
	set := g.user.worker.set
	// Stop pacing if the worker has finished no job for the group within ActiveTicks. Such a worker is like a subscriber that has
	// stopped consuming, which must not block a publisher (G9).
	stuck := now-max(job.added, g.servedAt.Load()) >= set.ActiveTicks
	if g.exemptFromPacing || stuck {
		return false
	}
	if set.IsActive(&g.activity) {
		return true
	}
	// No member has taken a message recently, but that may only be because their selectors rarely match. Keep pacing if the group
	// is cheap to serve. Otherwise a flood of other messages would overflow the worker, and drop the few messages that do match.
	return time.Duration(g.lastWork.Load()) < otherUserAllowance
}

func (job *fanoutJob) unpace(b *endpoint.Batch) {
	if job.paced {
		job.paced = false
		job.d.RemoveWaiter(b)
	}
}

// finish ends a job. It releases the memory charge and the reference to the message, stops pacing, and reports kind as the job's
// contribution to the message's outcome.
func (job *fanoutJob) finish(kind delivery.Kind, b *endpoint.Batch) {
	job.budget.Unhold(job.d.Content.Buffer())
	job.d.Release()
	job.unpace(b)
	finish(job.d, kind, nil, b)
}
