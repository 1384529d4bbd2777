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

	"github.com/posthouse/posthouse/storage/protocol"
	"github.com/posthouse/posthouse/test/harness/testenv"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

// world is a set of routers with routes that the test configures.
type world struct {
	t       *testing.T
	ctx     context.Context
	running sync.WaitGroup
	all     map[string]*Manager

	mu   sync.Mutex
	next map[[2]string]string // next hop by (from, to)
	can  map[[2]string]bool   // pairs (from, to) that may dial
}

func newWorld(t *testing.T, names ...string) *world {
	ctx, cancel := context.WithCancel(t.Context())
	w := &world{t: t, ctx: ctx, all: map[string]*Manager{}, next: map[[2]string]string{}, can: map[[2]string]bool{}}
	t.Cleanup(func() {
		cancel()
		w.running.Wait()
	})
	for _, name := range names {
		c := New(Config{
			Router: name, Network: "test", Timeout: time.Second, MaxStreams: 100, OnChange: func(string) {},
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
			Accept: func(_ context.Context, nc net.Conn, from string) { // sends a banner, and then echoes
				fmt.Fprintf(nc, "%s accepted %s\n", name, from)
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

// accept reads the preface and serves the tunnel, as a listener does.
func (w *world) accept(name string, nc net.Conn) error {
	preface := make([]byte, len(Preface))
	if _, err := io.ReadFull(nc, preface); err != nil || string(preface) != Preface {
		return fmt.Errorf("preface %q, %w", preface, err)
	}
	return w.all[name].Serve(w.ctx, nc, false, 1)
}

// join connects two neighbors, and returns a function that disconnects them.
func (w *world) join(a, b string) (disconnect func()) {
	near, far := w.pipe()
	w.running.Go(func() { _ = w.all[a].Serve(w.ctx, near, true, 1) })
	w.running.Go(func() { _ = w.accept(b, far) })
	w.until(func() bool { return w.all[a].Cost(b) > 0 && w.all[b].Cost(a) > 0 })
	return func() { near.Close() }
}

func (w *world) route(from, to, next string) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.next[[2]string{from, to}] = next
}

func (w *world) until(ok func() bool) {
	w.t.Helper()
	for end := time.Now().Add(10 * time.Second); !ok(); time.Sleep(time.Millisecond) {
		if time.Now().After(end) {
			w.t.Fatal("timed out waiting for the condition")
		}
	}
}

// echo sends text from one router to another, and returns the echo.
func (w *world) echo(from, to, what string) string {
	w.t.Helper()
	nc, err := w.all[from].Dial(w.ctx, to)
	if err != nil {
		w.t.Fatal(err)
	}
	defer nc.Close()
	go io.WriteString(nc, what)
	head := fmt.Sprintf("%s accepted %s\n", to, from)
	got := make([]byte, len(head)+len(what))
	if _, err := io.ReadFull(nc, got); err != nil {
		w.t.Fatal(err)
	}
	if !strings.HasPrefix(string(got), head) {
		w.t.Fatalf("%.40q", got)
	}
	return string(got[len(head):])
}

// Streams carry large amounts of data in both directions, directly and through transit routers.
func TestStreamsCarryDataBothWaysAcrossHops(t *testing.T) {
	w := newWorld(t, "a", "b", "c", "d")
	w.join("a", "b")
	w.join("c", "b")
	w.join("c", "d")
	w.route("a", "d", "b")
	w.route("b", "d", "c")
	w.route("d", "a", "c")
	w.route("c", "a", "b")
	large := strings.Repeat("0123456789abcdef", 1<<17)
	for _, x := range [][2]string{{"a", "b"}, {"b", "a"}, {"a", "d"}, {"d", "a"}} {
		if w.echo(x[0], x[1], large) != large {
			t.Errorf("%s got a different echo from %s", x[0], x[1])
		}
	}
}

// Concurrent streams to a neighbor without a tunnel share one dial.
func TestConnectsWhenNeeded(t *testing.T) {
	w := newWorld(t, "a", "b", "c")
	w.can[[2]string{"b", "c"}] = true
	w.join("a", "b")
	w.route("a", "c", "b")
	w.route("b", "c", "c")
	var all sync.WaitGroup
	for range 20 {
		all.Go(func() { w.echo("a", "c", "hello") })
	}
	all.Wait()
	w.all["b"].mu.Lock()
	defer w.all["b"].mu.Unlock()
	if n := len(w.all["b"].tunnels["c"]); n != 1 {
		t.Errorf("got %d tunnels, want 1", n)
	}
}

// Dial fails at once without a route, also if a transit router finds that out, and never loops.
func TestDialFailsWithoutARouteAndNeverLoops(t *testing.T) {
	w := newWorld(t, "a", "b", "c")
	w.join("a", "b")
	w.join("b", "c")
	w.join("c", "a")
	if _, err := w.all["a"].Dial(w.ctx, "x"); !errors.Is(err, ErrNoRoute) {
		t.Errorf("%v", err)
	}
	for _, x := range [][2]string{{"a", "b"}, {"b", "c"}, {"c", "a"}} {
		w.route(x[0], "x", x[1])
	}
	if _, err := w.all["a"].Dial(w.ctx, "x"); err == nil || !strings.Contains(err.Error(), "no route") {
		t.Errorf("%v", err)
	}
}

// A broken tunnel ends its streams, and no others.
func TestBrokenTunnelEndsOnlyItsOwnStreams(t *testing.T) {
	w := newWorld(t, "a", "b", "c")
	w.join("a", "b")
	disconnect := w.join("b", "c")
	w.route("a", "c", "b")
	nc, err := w.all["a"].Dial(w.ctx, "c")
	if err != nil {
		t.Fatal(err)
	}
	defer nc.Close()
	disconnect()
	if _, err := io.Copy(io.Discard, nc); err != nil && !errors.Is(err, io.EOF) {
		t.Logf("it ends with %v", err)
	}
	w.until(func() bool { return w.all["c"].Cost("b") == 0 && w.all["b"].Cost("c") == 0 })
	if w.echo("a", "b", "still here") != "still here" {
		t.Error("another stream is broken")
	}
}

// A write that waits for its window fails when a tunnel further along the path breaks. The transit router closes the
// stream, so the window never reopens. Data that arrived before the close remains readable.
func TestG08WriteFailsWhenPeerCloses(t *testing.T) {
	w := newWorld(t, "a", "b", "c")
	w.join("a", "b")
	disconnect := w.join("b", "c")
	w.route("a", "c", "b")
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
	w.until(func() bool { return s.BytesSent() >= window && s.bufferedBytes() >= window/2 })
	disconnect()
	if err := <-written; !errors.Is(err, syscall.EPIPE) {
		t.Fatalf("Write returned %v, want EPIPE", err)
	}
	if got, err := io.ReadAll(nc); err != nil || !strings.HasPrefix(string(got), "c accepted a\n") {
		t.Errorf("read %.20q, %v; want the data sent before the close", got, err)
	}
}

// A peer with the wrong network, version or name is refused.
func TestInvalidGreetingIsRefused(t *testing.T) {
	w := newWorld(t, "a")
	for name, other := range map[string]greeting{
		"another network": {Router: "b", Network: "other", Versions: protocol.Supported()},
		"another version": {Router: "b", Network: "test", Versions: protocol.Range{Min: 98, Max: 99}},
		"a blank":         {Router: "b c", Network: "test", Versions: protocol.Supported()},
		"the same name":   {Router: "a", Network: "test", Versions: protocol.Supported()},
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

// Dialing the client port gives an error that says so.
func TestDialingTheClientPortGivesAnErrorThatSaysSo(t *testing.T) {
	w := newWorld(t, "a")
	near, far := w.pipe()
	defer far.Close()
	if _, err := io.WriteString(far, "AMQP\x00\x01\x00\x00"); err != nil {
		t.Fatal(err)
	}
	if err := w.all["a"].Serve(w.ctx, near, true, 1); err == nil || !strings.Contains(err.Error(), "that is the client port") {
		t.Errorf("%v", err)
	}
}

// A stream above the limit is refused with advice, and existing streams keep working.
func TestStreamAboveTheLimitIsRefusedAndOthersKeepWorking(t *testing.T) {
	w := newWorld(t, "a", "b", "c")
	w.join("a", "b")
	w.join("b", "c")
	w.route("a", "c", "b")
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
		if _, err := w.all["a"].Dial(w.ctx, "c"); err == nil || !strings.Contains(err.Error(), "router b accepts at most 100 streams from router a. "+remedy) {
			t.Fatal(err)
		}
	}
	for _, nc := range all {
		if _, err := io.ReadFull(nc, make([]byte, len("c accepted a\n"))); err != nil {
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

// Unread data stays within the memory limit, and is released when the streams close.
func TestG07UnreadStreamsStayWithinTheMemoryLimit(t *testing.T) {
	w := newWorld(t, "a", "b")
	a := w.all["a"]
	var used atomic.Int64
	a.buffers.limit, a.buffers.count = 1<<20, func(bytes int64) { used.Add(bytes) }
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
		writers.Go(func() { // b echoes everything, and a does not read
			for b := make([]byte, 16<<10); ; {
				if _, err := nc.Write(b); err != nil {
					ended.Add(1)
					return
				}
				if n := used.Load(); n > 1<<20+256<<10 {
					t.Errorf("%d bytes are buffered", n)
				}
			}
		})
	}
	w.until(func() bool { return ended.Load() >= 10 })
	if w.echo("b", "a", "still here") != "still here" {
		t.Error("the tunnel is broken")
	}
	for _, nc := range all {
		nc.Close()
	}
	writers.Wait()
	w.until(func() bool { return used.Load() == 0 })
}

// Idle streams have no buffers at a transit router.
func TestIdleStreamsUseLittleMemory(t *testing.T) {
	w := newWorld(t, "a", "b", "c")
	for _, c := range w.all {
		c.cfg.MaxStreams = 5000
	}
	w.join("a", "b")
	w.join("b", "c")
	w.route("a", "c", "b")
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
	t.Logf("%d bytes per stream across the three routers", each)
	if each > 100<<10 { // a third of this is the test's own
		t.Error("too much memory per stream")
	}
}

// slow is an unbuffered link that carries the given bytes per millisecond.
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

// On a saturated slow link, a new stream still opens and gets a response, and the other streams continue.
func TestSlowLinkStaysResponsive(t *testing.T) {
	testenv.SoakOnly(t)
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
		if w.echo("a", "b", "hello") != "hello" {
			t.Error("wrong echo")
		}
	}
	before := sent.Load()
	w.until(func() bool { return sent.Load() > before })
}

// mute opens a tunnel that does not serve its streams.
func (w *world) mute(name, neighbor string) *tunnel {
	w.t.Helper()
	near, far := w.pipe()
	w.running.Go(func() { _ = w.accept(neighbor, near) })
	k, err := w.all[name].begin(w.ctx, far, true, 1)
	if err != nil {
		w.t.Fatal(err)
	}
	w.t.Cleanup(func() {
		k.session.Close()
		w.all[name].remove(k)
	})
	w.until(func() bool { return w.all[neighbor].Cost(name) > 0 })
	return k
}

// Dial times out if the neighbor never responds, even though its tunnel is up.
func TestDialTimesOutIfTheNeighborNeverResponds(t *testing.T) {
	w := newWorld(t, "a", "b")
	w.mute("b", "a")
	w.until(func() bool { return w.all["a"].Cost("b") > 0 })
	start := time.Now()
	if _, err := w.all["a"].Dial(w.ctx, "b"); err == nil || time.Since(start) > 5*time.Second {
		t.Errorf("%v after %v", err, time.Since(start))
	}
}

// A hung neighbor is detected, even though its kernel acknowledges data.
func TestHungNeighborIsDetectedThoughItsKernelAcknowledges(t *testing.T) {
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
	if _, err := b.handshake(far, false, 1); err != nil {
		t.Fatal(err)
	}
	w.until(over.Load)
}

// A broken tunnel is removed at once, even if the far end of one of its streams is silent.
func TestBrokenTunnelIsRemoved(t *testing.T) {
	w := newWorld(t, "a", "b", "c")
	disconnect := w.join("a", "b")
	c := w.mute("c", "b")
	w.route("a", "c", "b")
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
	disconnect()
	w.until(func() bool {
		w.all["b"].mu.Lock()
		defer w.all["b"].mu.Unlock()
		return len(w.all["b"].tunnels["a"]) == 0
	})
}

// A broken tunnel ends all of its streams promptly.
func TestManyStreamsBreakAtOnce(t *testing.T) {
	w := newWorld(t, "a", "b")
	w.all["a"].cfg.MaxStreams, w.all["b"].cfg.MaxStreams = 1000, 1000
	disconnect := w.join("a", "b")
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
	disconnect()
	start := time.Now()
	readers.Wait()
	w.until(func() bool {
		w.all["b"].mu.Lock()
		defer w.all["b"].mu.Unlock()
		return len(w.all["b"].tunnels["a"]) == 0
	})
	if took := time.Since(start); took > 5*time.Second {
		t.Errorf("closing took %v", took)
	}
}

// A stream stays usable after a read deadline has passed.
func TestStreamStaysUsableAfterAReadDeadline(t *testing.T) {
	w := newWorld(t, "a", "b")
	w.join("a", "b")
	nc, err := w.all["a"].Dial(w.ctx, "b")
	if err != nil {
		t.Fatal(err)
	}
	defer nc.Close()
	head := make([]byte, len("b accepted a\n"))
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
