package storeclient

import (
	"container/list"
	"sync"
)

// userWorkers runs the jobs that send requests to meta (the Raft group that manages subscriptions), on a bounded number of
// goroutines for each user. Further jobs wait in order. The requests of a user who floods meta therefore queue at the router,
// which leaves meta's capacity to other users (G15).
type userWorkers struct {
	limit int               // goroutines per user
	spawn func(func()) bool // starts a goroutine, or returns false if the client is closed (Client.spawn)

	mu    sync.Mutex
	users map[string]*userJobs // only the users with a running job
}

type userJobs struct {
	running int
	waiting list.List // holds func() values; empty unless running is at the limit
}

// maxLinkWorkers bounds one user's concurrent requests to open or remove a subscription. Meta can commit that many requests in
// one command.
const maxLinkWorkers = 256

func newUserWorkers(limit int, spawn func(func()) bool) *userWorkers {
	return &userWorkers{limit: limit, spawn: spawn, users: map[string]*userJobs{}}
}

// add runs job on another goroutine, or returns false if the client is closed. If the job has to wait, add also returns a
// function that withdraws the job. That function returns false if the job has already started.
func (w *userWorkers) add(user string, job func()) (withdraw func() bool, ok bool) {
	w.mu.Lock()
	defer w.mu.Unlock()
	jobs := w.users[user]
	if jobs == nil {
		jobs = new(userJobs)
	}
	if jobs.running < w.limit {
		if !w.spawn(func() { w.work(user, job) }) {
			return nil, false
		}
		jobs.running++
		w.users[user] = jobs
		return nil, true
	}
	element := jobs.waiting.PushBack(job)
	return func() bool {
		w.mu.Lock()
		defer w.mu.Unlock()
		// Remove does nothing if a worker has taken the job, so the length shows whether the job was still waiting.
		before := jobs.waiting.Len()
		jobs.waiting.Remove(element)
		return jobs.waiting.Len() < before
	}, true
}

// count returns the number of a user's jobs that run or wait.
func (w *userWorkers) count(user string) int {
	w.mu.Lock()
	defer w.mu.Unlock()
	if jobs := w.users[user]; jobs != nil {
		return jobs.running + jobs.waiting.Len()
	}
	return 0
}

func (w *userWorkers) work(user string, job func()) {
	for job != nil {
		job()
		job = w.next(user)
	}
}

// next removes and returns a user's oldest waiting job. If it returns nil, the calling goroutine must exit.
func (w *userWorkers) next(user string) func() {
	w.mu.Lock()
	defer w.mu.Unlock()
	jobs := w.users[user]
	if oldest := jobs.waiting.Front(); oldest != nil {
		return jobs.waiting.Remove(oldest).(func())
	}
	jobs.running--
	if jobs.running == 0 {
		delete(w.users, user)
	}
	return nil
}
