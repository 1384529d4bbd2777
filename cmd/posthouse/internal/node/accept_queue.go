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
// hashed. A peer can prolong neither, so silent sockets and delayed logins hold up no one.
//
// The kernel's backlog would be a simpler queue, but it is strictly in order. One source could then delay all others. And
// once the wait exceeded the clients' own timeout, the node would serve only clients that had given up.

const (
	// maxBusy is the number of busy sockets at which a listener begins no further handshake.
	maxBusy = 32
	// minQueueTime is how long a socket has waited before a full queue closes it. Many clients have given up by then.
	minQueueTime = 10 * time.Second
)

// acceptQueue is a pooledListener for clients that accepts more slowly under overload. Accept must not be called concurrently.
type acceptQueue struct {
	pooledListener
	waiting    socketPool // guarded by pools.mu
	busy       atomic.Int32
	newestNext bool // only Accept uses it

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
		pooledListener: l, waiting: socketPool{open: true},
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
	if q.busy.Load() >= maxBusy {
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
	for {
		q.pools.mu.Lock()
		// Beyond its first socket, the queue uses only descriptors that the handshake pool cannot.
		if q.waiting.count == 0 || q.pool.descriptors() > maxHandshakes {
			q.pools.mu.Unlock()
			return true
		}
		victim, _ := q.waiting.victim()
		grace := minQueueTime - time.Since(victim.entered)
		q.pools.mu.Unlock()
		if grace <= 0 {
			victim.Close()
			continue
		}
		select {
		case <-q.mayFill:
		case <-time.After(grace):
		case <-q.closed:
			return false
		}
	}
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
	c.queue.mayTake.send()
}
