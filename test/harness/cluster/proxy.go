package cluster

import (
	"math/rand/v2"
	"net"
	"sync"
	"testing"
	"time"

	"github.com/posthouse/posthouse/test/harness/testenv"
)

// Proxy forwards TCP connections to a target, and can disturb each direction separately.
type Proxy struct {
	listener    net.Listener
	target      string
	inNamespace func(func()) // runs a function in the proxy's network namespace

	mu     sync.Mutex
	change *sync.Cond
	conns  map[net.Conn]net.Conn // the target connection of each client connection
	to     direction             // from client to target
	back   direction             // from target to client
	refuse bool
	closed bool
	wg     sync.WaitGroup
}

// direction is the state of one direction of a Proxy.
type direction struct {
	silent bool // bytes are buffered, and connections stay open
	delay  time.Duration
	jitter time.Duration
	rng    *rand.Rand // draws the jitter
}

// due returns the time at which bytes received now are forwarded.
func (w *direction) due() time.Time {
	d := w.delay
	if w.jitter > 0 {
		d += time.Duration(w.rng.Int64N(2*int64(w.jitter))) - w.jitter
	}
	return time.Now().Add(d)
}

// NewProxy starts a proxy to target on a free port. It is closed with the test.
func NewProxy(t testing.TB, target string) *Proxy {
	t.Helper()
	return newProxy(t, target, func(f func()) { f() })
}

func newProxy(t testing.TB, target string, inNamespace func(func())) *Proxy {
	t.Helper()
	p := &Proxy{target: target, inNamespace: inNamespace, conns: map[net.Conn]net.Conn{}}
	var err error
	inNamespace(func() { p.listener, err = net.Listen("tcp", "127.0.0.1:0") })
	if err != nil {
		t.Fatalf("proxy: %v", err)
	}
	p.change = sync.NewCond(&p.mu)
	p.wg.Add(1)
	go p.accept()
	t.Cleanup(p.Close)
	return p
}

// Address returns the proxy's listening address.
func (p *Proxy) Address() string { return p.listener.Addr().String() }

// Disconnect closes all connections and refuses new ones, until Heal.
func (p *Proxy) Disconnect() {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.refuse = true
	for a, b := range p.conns {
		a.Close()
		b.Close()
	}
}

// Break closes all connections, but accepts new ones.
func (p *Proxy) Break() {
	p.mu.Lock()
	defer p.mu.Unlock()
	for a, b := range p.conns {
		a.Close()
		b.Close()
	}
}

// Silence stalls the bytes to the target (forward) or from it (back), on current and new connections.
func (p *Proxy) Silence(forward, back bool) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.to.silent, p.back.silent = forward, back
	p.change.Broadcast()
}

// Delay adds a latency of d plus or minus jitter in each direction. Bytes stay in order.
func (p *Proxy) Delay(d, jitter time.Duration) {
	p.mu.Lock()
	defer p.mu.Unlock()
	for i, w := range []*direction{&p.to, &p.back} {
		w.delay, w.jitter, w.rng = d, jitter, testenv.Rand(uint64(i))
	}
}

// Heal undoes Disconnect, Silence and Delay.
func (p *Proxy) Heal() {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.refuse, p.to, p.back = false, direction{}, direction{}
	p.change.Broadcast()
}

// Close stops the proxy and waits for its goroutines.
func (p *Proxy) Close() {
	p.listener.Close()
	p.mu.Lock()
	p.closed = true
	for a, b := range p.conns {
		a.Close()
		b.Close()
	}
	p.change.Broadcast()
	p.mu.Unlock()
	p.wg.Wait()
}

func (p *Proxy) accept() {
	defer p.wg.Done()
	for {
		in, err := p.listener.Accept()
		if err != nil {
			return
		}
		p.wg.Add(1)
		go p.forward(in)
	}
}

func (p *Proxy) forward(in net.Conn) {
	defer p.wg.Done()
	defer in.Close()
	p.mu.Lock()
	refuse := p.refuse || p.closed
	p.mu.Unlock()
	if refuse {
		in.(*net.TCPConn).SetLinger(0)
		return
	}
	var out net.Conn
	var err error
	p.inNamespace(func() { out, err = net.DialTimeout("tcp", p.target, 5*time.Second) })
	if err != nil {
		return
	}
	defer out.Close()
	p.mu.Lock()
	if p.refuse || p.closed {
		p.mu.Unlock()
		return
	}
	p.conns[in] = out
	p.mu.Unlock()
	done := make(chan struct{}, 2)
	p.wg.Add(2)
	go p.copy(out, in, &p.to, done)
	go p.copy(in, out, &p.back, done)
	<-done
	in.Close()
	out.Close()
	<-done
	p.mu.Lock()
	delete(p.conns, in)
	p.mu.Unlock()
}

// copy forwards bytes in one direction.
func (p *Proxy) copy(dst, src net.Conn, w *direction, done chan<- struct{}) {
	defer p.wg.Done()
	defer func() { done <- struct{}{} }()
	type piece struct {
		bytes []byte
		due   time.Time
	}
	queue := make(chan piece, 1024) // pieces wait concurrently, so that delay does not limit throughput
	written := make(chan struct{})
	go func() {
		defer close(written)
		for q := range queue {
			if wait := time.Until(q.due); wait > 0 {
				time.Sleep(wait)
			}
			if !p.mayPass(w) {
				return
			}
			if _, err := dst.Write(q.bytes); err != nil {
				return
			}
		}
	}()
	buffer := make([]byte, 64<<10)
	for {
		n, err := src.Read(buffer)
		if n > 0 {
			p.mu.Lock()
			due := w.due()
			p.mu.Unlock()
			select {
			case queue <- piece{append([]byte(nil), buffer[:n]...), due}:
			case <-written:
				err = net.ErrClosed
			}
		}
		if err != nil {
			close(queue)
			<-written
			return
		}
	}
}

// mayPass blocks while the direction is silent. It returns false if the proxy is closed.
func (p *Proxy) mayPass(w *direction) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	for w.silent && !p.closed {
		p.change.Wait()
	}
	return !p.closed
}
