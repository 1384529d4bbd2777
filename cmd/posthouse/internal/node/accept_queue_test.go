package node

import (
	"io"
	"log/slog"
	"net"
	"slices"
	"testing"
	"time"

	"github.com/posthouse/posthouse/router/common/auth"
)

// overloadedQueue is an acceptQueue that has maxBusy busy sockets.
type overloadedQueue struct {
	*acceptQueue
	t       *testing.T
	started []net.Conn
}

func newOverloadedQueue(t *testing.T, room int) *overloadedQueue {
	tcp, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	s := newSocketPools(descriptorBudget{clientHandshakes: maxHandshakes, clients: room - 1}, slog.New(slog.DiscardHandler))
	q := &overloadedQueue{acceptQueue: newAcceptQueue(pooledListener{Listener: tcp, pools: s, pool: &s.clientHandshakes}), t: t}
	t.Cleanup(func() { q.Close() })
	for range maxBusy {
		dialFrom(t, "127.0.0.1", q.Addr().String())
		q.accept()
	}
	return q
}

func (q *overloadedQueue) accept() net.Conn {
	c, err := q.Accept()
	if err != nil {
		q.t.Fatal(err)
	}
	q.t.Cleanup(func() { c.Close() })
	q.started = append(q.started, c)
	return c
}

// enqueue connects n clients, and waits until they are queued.
func (q *overloadedQueue) enqueue(source string, n int) (clients []net.Conn) {
	want := q.pools.pooled(&q.waiting) + n
	for range n {
		clients = append(clients, dialFrom(q.t, source, q.Addr().String()))
	}
	waitFor(q.t, "the clients are queued", func() bool { return q.pools.pooled(&q.waiting) == want })
	return clients
}

// serveOne ends a handshake, and returns the address of the client that takes its place.
func (q *overloadedQueue) serveOne() string {
	q.started[len(q.started)-1].Close()
	return q.accept().RemoteAddr().String()
}

func TestG15OnlyBusySocketsSlowTheListener(t *testing.T) {
	q := newOverloadedQueue(t, 10)
	q.enqueue("127.0.0.1", 1)
	if q.next() != nil {
		t.Fatal("an overloaded listener begins another handshake")
	}
	go q.started[0].Read(make([]byte, 1))
	waitFor(t, "a silent socket makes way", func() bool { return q.next() != nil })

	guard := auth.NewGuard(auth.Config{})
	if err := guard.Update([]byte("{}"), true); err != nil {
		t.Fatal(err)
	}
	<-q.mayTake
	_ = guard.LoginContext(socketContext(t.Context(), q.started[0]), auth.ViaAMQP, "").Password("alice", "wrong")
	if wasBusy := len(q.mayTake) == 1; !wasBusy || q.next() == nil {
		t.Errorf("a password check must keep its socket busy until it ends; was busy: %t", wasBusy)
	}
}

func TestG15BurstOfPasswordsDoesNotStopTheListener(t *testing.T) {
	const hashes = 60
	q := newOverloadedQueue(t, 1000)
	q.enqueue("127.0.0.1", 2*hashes)
	// The sockets stay silent until they are accepted, and then all send a password.
	for i := range hashes {
		unwrapSocket(q.started[i]).setBusy(false)
		q.accept()
	}
	for _, c := range q.started {
		unwrapSocket(c).setBusy(true)
	}
	begun := 0
	for _, hashed := range q.started[:hashes] {
		unwrapSocket(hashed).setBusy(false)
		for q.next() != nil {
			c := unwrapSocket(q.accept())
			c.setBusy(false) // its first read
			c.setBusy(true)  // its password
			begun++
		}
	}
	if begun < hashes/4 || begun > hashes/2 {
		t.Errorf("%d handshakes began during %d hashes, want a quarter to a half as many", begun, hashes)
	}
}

func TestG15QueueServesNewAndOldClientsAndOtherSources(t *testing.T) {
	q := newOverloadedQueue(t, 1000)
	crowd := q.enqueue("127.0.0.1", 150)
	other := q.enqueue("127.0.0.2", 1)[0]
	crowd = append(crowd, q.enqueue("127.0.0.1", 150)...)
	served := map[string]bool{}
	for range 200 {
		served[q.serveOne()] = true
	}
	for name, c := range map[string]net.Conn{"the oldest client": crowd[0], "the newest client": crowd[299], "another source": other} {
		if !served[c.LocalAddr().String()] {
			t.Errorf("%s still waits", name)
		}
	}
}

func TestG07FullQueueClosesOnlySocketsThatHaveWaitedLong(t *testing.T) {
	const room = 3
	q := newOverloadedQueue(t, room)
	clients := q.enqueue("127.0.0.1", room)
	for range 5 {
		dialFrom(t, "127.0.0.1", q.Addr().String())
	}
	q.pools.mu.Lock()
	oldest, _ := q.waiting.victim()
	oldest.entered = time.Now().Add(-minQueueTime)
	q.eviction.Reset(0)
	q.pools.mu.Unlock()
	if _, err := clients[0].Read(make([]byte, 1)); err != io.EOF {
		t.Fatalf("the oldest client: %v", err)
	}
	waitFor(t, "one client has taken its place", func() bool {
		// The client sees the close before its socket has left the queue.
		q.pools.mu.Lock()
		defer q.pools.mu.Unlock()
		return oldest.closed && q.waiting.count == room
	})
	if want := clients[1].LocalAddr().String(); !slices.Contains([]string{q.serveOne(), q.serveOne()}, want) {
		t.Error("the second client has lost its place")
	}
	q.Close()
	waitFor(t, "the queued sockets are closed", func() bool { return q.pools.pooled(&q.waiting) == 0 })
}
