package node

import (
	"net"
	"runtime"
	"sync"
	"sync/atomic"
	"time"
)

// When a fleet reconnects, a node that began all handshakes at once would finish none within its timeout. So a client
// listener queues its sockets, and begins handshakes only as fast as the node gets through them. A queued socket has no
// goroutine, buffer or deadline.
//
// A socket is busy while it waits for a processor: until its goroutine first reads, and while its password waits to be
// hashed. A peer can prolong neither, so silent sockets and delayed logins hold up no one. But it can send its passwords
// on thousands of silent sockets at once. So an overloaded listener does not stop: it begins handshakes more slowly than the
// node finishes them, and the new logins take turns with that peer's.
//
// A queued socket has not been read, so all clients of a proxy are one source here, even with the PROXY protocol.
//
// The kernel's backlog would be a simpler queue, but it is strictly in order. One source could then delay all others. And
// once the wait exceeded the clients' own timeout, the node would serve only clients that had timed out.

const (
	// maxBusy is the number of busy sockets at which a listener is overloaded.
	maxBusy = 32
	// stepsPerHandshake is how many sockets must cease to be busy before an overloaded listener begins a handshake.
	// A handshake is busy at most twice, so the overload still shrinks.
	stepsPerHandshake = 4
	// minQueueTime is how long a socket has waited before a full queue closes it. Many clients have timed out by then.
	minQueueTime = 10 * time.Second
)

// acceptQueue is a pooledListener for clients that accepts more slowly under overload. Accept must not be called concurrently.
type acceptQueue struct {
	pooledListener
	waiting    socketPool // guarded by pools.mu
	busy       atomic.Int32
	steps      atomic.Int32 // how often a socket has ceased to be busy since the last handshake began
	newestNext bool         // only Accept uses it
	eviction   *time.Timer  // fires when a full queue should look for a socket to close; reset under pools.mu

	start    sync.Once
	mayTake  wakeup // a socket has arrived, or has ceased to be busy
	mayFill  wakeup // a socket has left the queue
	failures chan error
	stop     sync.Once
	closed   chan struct{}
}

// wakeup makes one goroutine check its condition again.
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

// Accept returns a queued socket as soon as the node has time for its handshake.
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
			// Go runs a woken goroutine first. Without yielding, new handshakes would starve the connections that have input.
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
	// The iteration begins at a random source, so a source's chance does not grow with its sockets.
	for _, source := range q.waiting.groups {
		// The newest client has the most time left before it gives up. Taking the oldest in turn starves no one.
		q.newestNext = !q.newestNext
		if q.newestNext {
			return source.Back().Value.(*socket)
		}
		return source.Front().Value.(*socket)
	}
	return nil
}

// fill moves sockets from the kernel's backlog to the queue until the listener is closed, and then closes those that remain.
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
	// Beyond its first socket, the queue uses only descriptors that the handshake pool cannot.
	return q.waiting.count > 0 && q.pool.descriptors() <= q.pool.ceiling
}

// overdue returns the socket to close now, or nil, and resets the eviction timer. It scans all sources.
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

// setBusy records whether the socket waits for a processor.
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
