package tunnel

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"runtime"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"go.uber.org/goleak"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

// world is some routers with ways between them that the test says.
type world struct {
	t       *testing.T
	ctx     context.Context
	running sync.WaitGroup
	all     map[string]*Carriers

	mu   sync.Mutex
	next map[[2]string]string // from, to -> neighbour
	can  map[[2]string]bool   // from, to: may connect
}

func newWorld(t *testing.T, names ...string) *world {
	ctx, cancel := context.WithCancel(t.Context())
	w := &world{t: t, ctx: ctx, all: map[string]*Carriers{}, next: map[[2]string]string{}, can: map[[2]string]bool{}}
	t.Cleanup(func() {
		cancel()
		w.running.Wait()
	})
	for _, name := range names {
		c := New(Config{
			Router: name, Network: "test", Patience: time.Second, MaxStreams: 100, OnChange: func(string, bool) {},
			Next: func(to string) (string, bool) {
				w.mu.Lock()
				defer w.mu.Unlock()
				next, ok := w.next[[2]string{name, to}]
				return next, ok
			},
			Connect: func(_ context.Context, to string) (net.Conn, bool, error) {
				w.mu.Lock()
				defer w.mu.Unlock()
				if !w.can[[2]string{name, to}] {
					return nil, false, nil
				}
				near, far := w.pipe()
				w.running.Go(func() { _ = w.accept(to, far) })
				return near, true, nil
			},
			Accept: func(_ context.Context, nc net.Conn, from string) { // says who calls, and then what it hears
				fmt.Fprintf(nc, "%s hears %s\n", name, from)
				_, _ = io.Copy(nc, nc)
			},
		})
		w.all[name] = c
		w.running.Go(func() { c.Run(ctx) })
		for started := false; !started; time.Sleep(time.Millisecond) { // c refuses to connect before Run
			c.mu.Lock()
			started = c.running != nil
			c.mu.Unlock()
		}
	}
	return w
}

func (w *world) pipe() (near, far net.Conn) {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		w.t.Fatal(err)
	}
	defer l.Close()
	if near, err = net.Dial("tcp", l.Addr().String()); err == nil {
		far, err = l.Accept()
	}
	if err != nil {
		w.t.Fatal(err)
	}
	return near, far
}

// accept serves a connection from its preface on, as a listener does.
func (w *world) accept(name string, nc net.Conn) error {
	preface := make([]byte, len(Preface))
	if _, err := io.ReadFull(nc, preface); err != nil || string(preface) != Preface {
		return fmt.Errorf("preface %q, %w", preface, err)
	}
	return w.all[name].Serve(w.ctx, nc, false, 1)
}

// line joins neighbours, and returns what cuts the connection.
func (w *world) join(a, b string) (cut func()) {
	near, far := w.pipe()
	w.running.Go(func() { _ = w.all[a].Serve(w.ctx, near, true, 1) })
	w.running.Go(func() { _ = w.accept(b, far) })
	w.until(func() bool { return w.all[a].Cost(b) > 0 && w.all[b].Cost(a) > 0 })
	return func() { near.Close() }
}

func (w *world) way(from, to, next string) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.next[[2]string{from, to}] = next
}

func (w *world) until(ok func() bool) {
	w.t.Helper()
	for end := time.Now().Add(10 * time.Second); !ok(); time.Sleep(time.Millisecond) {
		if time.Now().After(end) {
			w.t.Fatal("it never comes to that")
		}
	}
}

// talk has a router say something to another one, and returns what it hears.
func (w *world) talk(from, to, what string) string {
	w.t.Helper()
	nc, err := w.all[from].Dial(w.ctx, to)
	if err != nil {
		w.t.Fatal(err)
	}
	defer nc.Close()
	go io.WriteString(nc, what)
	head := fmt.Sprintf("%s hears %s\n", to, from)
	got := make([]byte, len(head)+len(what))
	if _, err := io.ReadFull(nc, got); err != nil {
		w.t.Fatal(err)
	}
	if !strings.HasPrefix(string(got), head) {
		w.t.Fatalf("%.40q", got)
	}
	return string(got[len(head):])
}

// A stream goes to a neighbour, either way, and through others to whoever is far away, with as much as it likes.
func TestStreamsGoThrough(t *testing.T) {
	w := newWorld(t, "a", "b", "c", "d")
	w.join("a", "b")
	w.join("c", "b")
	w.join("c", "d")
	w.way("a", "d", "b")
	w.way("b", "d", "c")
	w.way("d", "a", "c")
	w.way("c", "a", "b")
	much := strings.Repeat("0123456789abcdef", 1<<17)
	for _, x := range [][2]string{{"a", "b"}, {"b", "a"}, {"a", "d"}, {"d", "a"}} {
		if w.talk(x[0], x[1], much) != much {
			t.Errorf("%s hears something else from %s", x[0], x[1])
		}
	}
}

// A neighbour without a carrier is connected to when a stream is for it, or goes through it: once, however many come at a time.
func TestConnectsWhenNeeded(t *testing.T) {
	w := newWorld(t, "a", "b", "c")
	w.can[[2]string{"b", "c"}] = true
	w.join("a", "b")
	w.way("a", "c", "b")
	w.way("b", "c", "c")
	var all sync.WaitGroup
	for range 20 {
		all.Go(func() { w.talk("a", "c", "hello") })
	}
	all.Wait()
	w.all["b"].mu.Lock()
	defer w.all["b"].mu.Unlock()
	if n := len(w.all["b"].all["c"]); n != 1 {
		t.Errorf("there are %d carriers", n)
	}
}

// Who can't be reached is said at once, also where it is found out on the way, and nothing runs in circles.
func TestNoWay(t *testing.T) {
	w := newWorld(t, "a", "b", "c")
	w.join("a", "b")
	w.join("b", "c")
	w.join("c", "a")
	if _, err := w.all["a"].Dial(w.ctx, "x"); !errors.Is(err, ErrNoWay) {
		t.Errorf("%v", err)
	}
	for _, x := range [][2]string{{"a", "b"}, {"b", "c"}, {"c", "a"}} {
		w.way(x[0], "x", x[1])
	}
	if _, err := w.all["a"].Dial(w.ctx, "x"); err == nil || !strings.Contains(err.Error(), "no way") {
		t.Errorf("%v", err)
	}
}

// When a carrier breaks, both ends of what it took are told.
func TestBrokenCarrier(t *testing.T) {
	w := newWorld(t, "a", "b", "c")
	w.join("a", "b")
	cut := w.join("b", "c")
	w.way("a", "c", "b")
	nc, err := w.all["a"].Dial(w.ctx, "c")
	if err != nil {
		t.Fatal(err)
	}
	defer nc.Close()
	cut()
	if _, err := io.Copy(io.Discard, nc); err != nil && !errors.Is(err, io.EOF) {
		t.Logf("it ends with %v", err)
	}
	w.until(func() bool { return w.all["c"].Cost("b") == 0 && w.all["b"].Cost("c") == 0 })
	if w.talk("a", "b", "still here") != "still here" {
		t.Error("another stream is broken")
	}
}

// A write that waits for its window fails when a carrier further along the path breaks. The transit router closes the
// stream, so the window never reopens. Data that arrived before the close remains readable.
func TestG08WriteFailsWhenPeerCloses(t *testing.T) {
	w := newWorld(t, "a", "b", "c")
	w.join("a", "b")
	disconnect := w.join("b", "c")
	w.way("a", "c", "b")
	nc, err := w.all["a"].Dial(w.ctx, "c")
	if err != nil {
		t.Fatal(err)
	}
	defer nc.Close()
	if err := nc.SetDeadline(time.Now().Add(20 * time.Second)); err != nil {
		t.Fatal(err)
	}
	written := make(chan error, 1)
	go func() {
		// c echoes and a does not read, so this exceeds all windows on the path.
		_, err := nc.Write(make([]byte, 16*window))
		written <- err
	}()
	s := nc.(*stream)
	w.until(func() bool { return s.BytesSent() >= window && s.holds() >= window/2 })
	disconnect()
	if err := <-written; !errors.Is(err, syscall.EPIPE) {
		t.Fatalf("Write returned %v, want EPIPE", err)
	}
	if got, err := io.ReadAll(nc); err != nil || !strings.HasPrefix(string(got), "c hears a\n") {
		t.Errorf("read %.20q, %v; want the data sent before the close", got, err)
	}
}

// Strangers are refused, and are told nothing but who they speak to.
func TestStrangersAreRefused(t *testing.T) {
	w := newWorld(t, "a")
	for name, other := range map[string]greeting{
		"another network": {Router: "b", Network: "other", Version: version},
		"another version": {Router: "b", Network: "test", Version: 9},
		"a blank":         {Router: "b c", Network: "test", Version: version},
		"the same name":   {Router: "a", Network: "test", Version: version},
	} {
		near, far := w.pipe()
		done := make(chan error, 1)
		w.running.Go(func() { done <- w.all["a"].Serve(w.ctx, near, false, 1) })
		if err := write(far, &other); err != nil {
			t.Fatal(err)
		}
		if err := <-done; err == nil || w.all["a"].Cost("b") > 0 {
			t.Errorf("%s: %v", name, err)
		}
		far.Close()
	}
}

// Whoever has connected to the port of clients is told so.
func TestClientsPort(t *testing.T) {
	w := newWorld(t, "a")
	near, far := w.pipe()
	defer far.Close()
	if _, err := io.WriteString(far, "AMQP\x00\x01\x00\x00"); err != nil {
		t.Fatal(err)
	}
	if err := w.all["a"].Serve(w.ctx, near, true, 1); err == nil || !strings.Contains(err.Error(), "clients connect there") {
		t.Errorf("%v", err)
	}
}

// Who needs more streams than there may be is told what to do, and keeps those that he has.
func TestTooManyStreams(t *testing.T) {
	w := newWorld(t, "a", "b", "c")
	w.join("a", "b")
	w.join("b", "c")
	w.way("a", "c", "b")
	var all []net.Conn
	for range w.all["b"].cfg.MaxStreams {
		nc, err := w.all["a"].Dial(w.ctx, "c")
		if err != nil {
			t.Fatal(err)
		}
		defer nc.Close()
		all = append(all, nc)
	}
	for range 10 {
		if _, err := w.all["a"].Dial(w.ctx, "c"); err == nil || !strings.Contains(err.Error(), "router b takes no more than 100 streams from router a. "+remedy) {
			t.Fatal(err)
		}
	}
	for _, nc := range all {
		if _, err := io.ReadFull(nc, make([]byte, len("c hears a\n"))); err != nil {
			t.Fatal(err)
		}
	}
	all[0].Close()
	w.until(func() bool {
		nc, err := w.all["a"].Dial(w.ctx, "c")
		if err == nil {
			nc.Close()
		}
		return err == nil
	})
}

// What has come and nobody reads takes no more memory than it may, on however many streams, and is given back with them.
func TestG07UnreadStreams(t *testing.T) {
	w := newWorld(t, "a", "b")
	a := w.all["a"]
	var used atomic.Int64
	a.held.most, a.held.count = 1<<20, func(bytes int64) { used.Add(bytes) }
	w.join("a", "b")
	var writers sync.WaitGroup
	var ended atomic.Int64
	var all []net.Conn
	for range 20 {
		nc, err := a.Dial(w.ctx, "b")
		if err != nil {
			t.Fatal(err)
		}
		all = append(all, nc)
		writers.Go(func() { // b says all of it again, and a does not listen
			for b := make([]byte, 16<<10); ; {
				if _, err := nc.Write(b); err != nil {
					ended.Add(1)
					return
				}
				if n := used.Load(); n > 1<<20+256<<10 {
					t.Errorf("%d bytes are held", n)
				}
			}
		})
	}
	w.until(func() bool { return ended.Load() >= 10 })
	if w.talk("b", "a", "still here") != "still here" {
		t.Error("the carrier is broken")
	}
	for _, nc := range all {
		nc.Close()
	}
	writers.Wait()
	w.until(func() bool { return used.Load() == 0 })
}

// A router in between holds nothing for streams on which nothing comes.
func TestIdleStreamsTakeLittle(t *testing.T) {
	w := newWorld(t, "a", "b", "c")
	for _, c := range w.all {
		c.cfg.MaxStreams = 5000
	}
	w.join("a", "b")
	w.join("b", "c")
	w.way("a", "c", "b")
	var before, after runtime.MemStats
	runtime.GC()
	runtime.ReadMemStats(&before)
	const n = 1000
	for range n {
		nc, err := w.all["a"].Dial(w.ctx, "c")
		if err != nil {
			t.Fatal(err)
		}
		defer nc.Close()
	}
	runtime.GC()
	runtime.ReadMemStats(&after)
	each := (after.HeapInuse + after.StackInuse - before.HeapInuse - before.StackInuse) / n
	t.Logf("all three routers together take %d bytes for each", each)
	if each > 100<<10 { // a third of it is the test's own
		t.Error("that is too much")
	}
}

// slow is a cable that takes so many bytes in a millisecond, and holds nothing.
type slow struct {
	net.Conn
	bytes int
}

func (s slow) Write(b []byte) (total int, err error) {
	for len(b) > 0 && err == nil {
		var n int
		n, err = s.Conn.Write(b[:min(len(b), 10*s.bytes)])
		total, b = total+n, b[n:]
		time.Sleep(10 * time.Millisecond)
	}
	return total, err
}

// Whoever opens a stream by a poor line gets it, and an answer, though others have sent much more than that takes; and these go on.
func TestAPoorLineAnswers(t *testing.T) {
	w := newWorld(t, "a", "b")
	near, far := w.pipe()
	w.running.Go(func() { _ = w.all["a"].Serve(w.ctx, slow{near, 200}, true, 1) })
	w.running.Go(func() { _ = w.accept("b", far) })
	w.until(func() bool { return w.all["a"].Cost("b") > 0 })
	var others sync.WaitGroup
	defer others.Wait()
	var sent atomic.Int64
	for range 10 {
		nc, err := w.all["a"].Dial(w.ctx, "b")
		if err != nil {
			t.Fatal(err)
		}
		others.Go(func() { _, _ = io.Copy(io.Discard, nc) })
		others.Go(func() {
			for b := make([]byte, 32<<10); ; {
				n, err := nc.Write(b)
				if sent.Add(int64(n)); err != nil {
					return
				}
			}
		})
		defer nc.Close()
	}
	w.until(func() bool { return sent.Load() >= 256<<10 })
	for range 5 {
		if w.talk("a", "b", "hello") != "hello" {
			t.Error("it hears something else")
		}
	}
	before := sent.Load()
	w.until(func() bool { return sent.Load() > before })
}

// mute is a neighbour that is there, and answers nothing that is asked on a stream but what the test says.
func (w *world) mute(name, neighbour string) *carrier {
	w.t.Helper()
	near, far := w.pipe()
	w.running.Go(func() { _ = w.accept(neighbour, near) })
	k, err := w.all[name].begin(w.ctx, far, true, 1)
	if err != nil {
		w.t.Fatal(err)
	}
	w.t.Cleanup(func() {
		k.session.Close()
		w.all[name].remove(k)
	})
	w.until(func() bool { return w.all[neighbour].Cost(name) > 0 })
	return k
}

// Who does not answer is not waited for longer than Patience, though its carrier stands.
func TestWhoNeverAnswers(t *testing.T) {
	w := newWorld(t, "a", "b")
	w.mute("b", "a")
	w.until(func() bool { return w.all["a"].Cost("b") > 0 })
	began := time.Now()
	if _, err := w.all["a"].Dial(w.ctx, "b"); err == nil || time.Since(began) > 5*time.Second {
		t.Errorf("%v after %v", err, time.Since(began))
	}
}

// A neighbour whose router hangs is not there, though its system still confirms what is sent.
func TestANeighbourThatHangs(t *testing.T) {
	w := newWorld(t, "a", "b")
	a, b := w.all["a"], w.all["b"]
	var sent atomic.Uint64
	a.cfg.BytesAcked = func(net.Conn) (uint64, bool) { return sent.Add(1 << 20), true }
	near, far := w.pipe()
	defer far.Close()
	var over atomic.Bool
	w.running.Go(func() {
		_ = a.Serve(w.ctx, near, true, 1)
		over.Store(true)
	})
	if _, err := io.ReadFull(far, make([]byte, len(Preface))); err != nil {
		t.Fatal(err)
	}
	if _, err := b.greet(far, false, 1); err != nil {
		t.Fatal(err)
	}
	w.until(over.Load)
}

// A carrier that breaks is over at once, also if the other end of a stream that it took says nothing: who has dialled it dials again when it is.
func TestABrokenCarrierIsOver(t *testing.T) {
	w := newWorld(t, "a", "b", "c")
	cut := w.join("a", "b")
	c := w.mute("c", "b")
	w.way("a", "c", "b")
	go func() {
		if s, err := c.session.AcceptStream(); err == nil {
			_ = write(s, &reply{})
		}
	}()
	nc, err := w.all["a"].Dial(w.ctx, "c")
	if err != nil {
		t.Fatal(err)
	}
	defer nc.Close()
	cut()
	w.until(func() bool {
		w.all["b"].mu.Lock()
		defer w.all["b"].mu.Unlock()
		return len(w.all["b"].all["a"]) == 0
	})
}

// When a carrier breaks, so do all the streams that it takes, at once, however many there are: a router in the middle of a large network has thousands.
func TestManyStreamsBreakAtOnce(t *testing.T) {
	w := newWorld(t, "a", "b")
	w.all["a"].cfg.MaxStreams, w.all["b"].cfg.MaxStreams = 1000, 1000
	cut := w.join("a", "b")
	var readers sync.WaitGroup
	for range 500 {
		nc, err := w.all["a"].Dial(w.ctx, "b")
		if err != nil {
			t.Fatal(err)
		}
		readers.Go(func() {
			defer nc.Close()
			_, _ = io.Copy(io.Discard, nc)
		})
	}
	cut()
	began := time.Now()
	readers.Wait()
	w.until(func() bool {
		w.all["b"].mu.Lock()
		defer w.all["b"].mu.Unlock()
		return len(w.all["b"].all["a"]) == 0
	})
	if took := time.Since(began); took > 5*time.Second {
		t.Errorf("it took %v", took)
	}
}

// A deadline is no end: whoever has woken his own reader by it reads on.
func TestDeadlines(t *testing.T) {
	w := newWorld(t, "a", "b")
	w.join("a", "b")
	nc, err := w.all["a"].Dial(w.ctx, "b")
	if err != nil {
		t.Fatal(err)
	}
	defer nc.Close()
	head := make([]byte, len("b hears a\n"))
	if _, err := io.ReadFull(nc, head); err != nil {
		t.Fatal(err)
	}
	if err := nc.SetReadDeadline(time.Unix(1, 0)); err != nil {
		t.Fatal(err)
	}
	if _, err := nc.Read(head); !errors.Is(err, os.ErrDeadlineExceeded) {
		t.Errorf("%v", err)
	}
	if err := nc.SetReadDeadline(time.Time{}); err != nil {
		t.Fatal(err)
	}
	if _, err := io.WriteString(nc, "x"); err != nil {
		t.Fatal(err)
	}
	if _, err := nc.Read(head); err != nil || head[0] != 'x' {
		t.Errorf("%q, %v", head, err)
	}
}
