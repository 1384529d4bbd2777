package node

import (
	"net"
	"runtime"
	"sync"
	"sync/atomic"
	"time"
)

// When a fleet of clients reconnects, a node that began all handshakes (TLS and login) at once would finish none within the
// handshake timeout. A client listener therefore queues the accepted sockets, and begins handshakes only as fast as the node can
// process them. A queued socket has no goroutine, buffer or deadline.
//
// The listener measures load by counting busy sockets, which are those that wait for a CPU. A socket is busy twice: from leaving
// the queue until its first read, and while its password or token is being verified. A client cannot prolong either wait, so a
// slow or silent client does not hold up others.
//
// With 32 busy sockets (maxBusy), the listener is overloaded. It then begins only one handshake for every 4 sockets that stop
// being busy (stepsPerHandshake). If it stopped altogether, an attacker could lock out new clients by opening thousands of silent
// sockets, and then making them all busy at once by sending passwords.
//
// The queue is fair among sources (the clients' IP addresses). All clients behind a proxy count as one source here, because the
// PROXY header of a queued socket has not been read yet.
//
// The kernel's backlog (the TCP listen queue) would be simpler, but is strictly first in, first out. One source could delay all
// others. And once the wait exceeded the clients' own timeout, the node would serve only clients that had already timed out.

const (
	// maxBusy is the number of busy sockets at which a listener is overloaded.
	maxBusy = 32
	// stepsPerHandshake is how many sockets must stop being busy before an overloaded listener begins another handshake. The new
	// socket becomes busy at most twice, so the overload still shrinks.
	stepsPerHandshake = 4
	// minQueueTime is how long a socket must have waited before a full queue may evict (close) it to make room. Many clients have
	// timed out by then.
	minQueueTime = 10 * time.Second
)

// acceptQueue is a pooledListener for clients that accepts more slowly under overload. Accept must not be called concurrently.
type acceptQueue struct {
	pooledListener
	waiting    socketPool // guarded by pools.mu
	busy       atomic.Int32
	steps      atomic.Int32 // how often a socket has stopped being busy since the last handshake began
	newestNext bool         // newestNext makes Accept alternate between a source's newest and oldest socket. Only Accept uses the field.
	eviction   *time.Timer  // fires when a full queue should try to evict a socket; reset under pools.mu

	start    sync.Once
	mayTake  wakeup // wakes Accept: a socket has arrived, or has stopped being busy
	mayFill  wakeup // wakes fill: a socket has left the queue
	failures chan error
	stop     sync.Once
	closed   chan struct{}
}

// wakeup signals one waiting goroutine to check its condition again.
type wakeup chan struct{}

func (w wakeup) send() {
	select {
	case w <- struct{}{}:
	default:
	}
}

func newAcceptQueue(l pooledListener) *acceptQueue {
	q := &acceptQueue{
		pooledListener: l, waiting: socketPool{open: true}, eviction: time.NewTimer(minQueueTime),
		mayTake: make(wakeup, 1), mayFill: make(wakeup, 1), failures: make(chan error), closed: make(chan struct{}),
	}
	l.pools.mu.Lock()
	defer l.pools.mu.Unlock()
	l.pool.queues = append(l.pool.queues, &q.waiting)
	return q
}

// Accept returns a queued socket as soon as the node has capacity for another handshake.
func (q *acceptQueue) Accept() (net.Conn, error) {
	q.start.Do(func() { go q.fill() })
	for {
		if c := q.next(); c != nil {
			q.steps.Store(0)
			q.admit(c)
			q.mayFill.send()
			c.setBusy(true)
			return c, nil
		}
		select {
		case <-q.mayTake:
			// Go schedules a newly woken goroutine first. Yield, so that new handshakes do not starve the connections that have
			// input.
			runtime.Gosched()
		case err := <-q.failures:
			return nil, err
		case <-q.closed:
			return nil, net.ErrClosed
		}
	}
}

// next returns the socket whose handshake may begin now, or nil.
func (q *acceptQueue) next() *socket {
	overloaded := q.busy.Load() >= maxBusy
	if overloaded && q.steps.Load() < stepsPerHandshake {
		return nil
	}
	q.pools.mu.Lock()
	defer q.pools.mu.Unlock()
	// Map iteration begins at a random source, so a source with many sockets is no more likely to be chosen than any other.
	for _, source := range q.waiting.groups {
		// Alternate between the newest socket, whose client has the most time left before its timeout, and the oldest socket, so
		// that no client starves.
		q.newestNext = !q.newestNext
		if q.newestNext {
			return source.Back().Value.(*socket)
		}
		return source.Front().Value.(*socket)
	}
	return nil
}

// fill moves sockets from the kernel's backlog to the queue until the listener is closed. It then closes the sockets that are
// still queued.
func (q *acceptQueue) fill() {
	defer q.closeWaiting()
	for q.awaitRoom() {
		c, err := q.acceptSocket()
		if err != nil {
			select {
			case q.failures <- err:
				continue
			case <-q.closed:
				return
			}
		}
		c.queue = q
		q.pools.mu.Lock()
		c.enterPoolLocked(&q.waiting)
		q.pools.mu.Unlock()
		q.mayTake.send()
	}
}

// awaitRoom waits until the queue can take a socket. It returns false if the listener is closed first.
func (q *acceptQueue) awaitRoom() bool {
	for q.full() {
		select {
		case <-q.mayFill:
		case <-q.eviction.C:
			if victim := q.overdue(); victim != nil {
				victim.Close()
			}
		case <-q.closed:
			return false
		}
	}
	return true
}

func (q *acceptQueue) full() bool {
	q.pools.mu.Lock()
	defer q.pools.mu.Unlock()
	return q.fullLocked()
}

func (q *acceptQueue) fullLocked() bool {
	// The queue always has room for one socket. Further sockets borrow file descriptors from the same supply as q.pool, which
	// holds the sockets that are in their handshake. The queue must leave enough for q.pool to reach its maximum size (ceiling).
	return q.waiting.count > 0 && q.pool.descriptors() <= q.pool.ceiling
}

// overdue returns the socket that a full queue should evict: the oldest socket of the source with the most sockets, once that
// socket has waited for minQueueTime. Otherwise overdue returns nil. It scans all sources, and resets the eviction timer.
func (q *acceptQueue) overdue() *socket {
	q.pools.mu.Lock()
	defer q.pools.mu.Unlock()
	if !q.fullLocked() {
		q.eviction.Reset(0)
		return nil
	}
	victim, _ := q.waiting.victim()
	grace := minQueueTime - time.Since(victim.entered)
	q.eviction.Reset(grace)
	if grace > 0 {
		return nil
	}
	return victim
}

func (q *acceptQueue) closeWaiting() {
	var sockets []*socket
	q.pools.mu.Lock()
	for _, source := range q.waiting.groups {
		for e := source.Front(); e != nil; e = e.Next() {
			sockets = append(sockets, e.Value.(*socket))
		}
	}
	q.pools.mu.Unlock()
	for _, c := range sockets {
		c.Close()
	}
}

// Close implements net.Listener.
func (q *acceptQueue) Close() error {
	q.stop.Do(func() { close(q.closed) })
	return q.Listener.Close()
}

// setBusy records whether the socket is waiting for a CPU.
func (c *socket) setBusy(busy bool) {
	if c.queue == nil || c.busy.Swap(busy) == busy {
		return
	}
	if busy {
		c.queue.busy.Add(1)
		return
	}
	c.queue.busy.Add(-1)
	c.queue.steps.Add(1)
	c.queue.mayTake.send()
}
