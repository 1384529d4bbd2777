package endpoint

import (
	"bytes"
	"errors"
	"io"
	"sync"
	"testing"
	"testing/synctest"

	"github.com/posthouse/posthouse/router/amqp"
)

// testSource is a FeedSource that returns the bytes passed to put.
type testSource struct {
	mu      sync.Mutex
	b       []byte
	read    int
	err     error
	written int
	ends    []bool
}

func (w *testSource) Read(b []byte) (int, error) {
	w.mu.Lock()
	defer w.mu.Unlock()
	n := copy(b, w.b)
	w.b = w.b[n:]
	w.read += n
	if len(w.b) == 0 {
		return n, w.err
	}
	return n, nil
}

func (w *testSource) Written(n int) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.written += n
}

func (w *testSource) put(b []byte, err error) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.b, w.err = append(w.b, b...), err
}

func (w *testSource) ended(complete bool) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.ends = append(w.ends, complete)
}

// state returns the number of bytes read and the arguments of all end calls.
func (w *testSource) state() (read int, ends []bool) {
	synctest.Wait()
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.read, w.ends
}

// feed sends a Feed that starts with text and continues with the returned source.
func (peer *testPeer) feed(out *Sender, text string) (*Feed, *testSource, SendRef) {
	peer.t.Helper()
	w := &testSource{}
	m := NewMessage([]byte(text), nil)
	defer m.Release()
	f := NewFeed(m, m.Bytes(), w, w.ended)
	ref, err := out.Send(&Outgoing{Prefix: []byte("<"), Tap: f.Tap, Cookie: text}, nil)
	if err != nil {
		peer.t.Fatal(err)
	}
	return f, w, ref
}

func TestFeedIsSentIncrementally(t *testing.T) {
	streaming(t, Config{}, 512, 1000, func(peer *testPeer, _ *Receiver, out *Sender) {
		f, w, _ := peer.feed(out, "abc")
		_, next, _ := peer.feed(out, "next")
		if fr := peer.next(); string(fr.payload) != "<abc" || !fr.body.(*amqp.Transfer).More {
			t.Errorf("got %q", fr.payload)
		}
		peer.wantIdle()
		w.put([]byte("def"), nil)
		next.put([]byte("!"), io.EOF)
		f.Fill()
		peer.want(0, &amqp.Transfer{Handle: 1, More: true}, []byte("def")...)
		if read, ends := next.state(); read != 0 || ends != nil {
			t.Errorf("read %d bytes of a Feed that is not first in the queue; ends %v", read, ends)
		}
		w.put([]byte("g"), io.EOF)
		f.Fill()
		if p := peer.readDelivery(); p != "g" {
			t.Errorf("got %q", p)
		}
		if _, ends := w.state(); len(ends) != 1 || !ends[0] {
			t.Errorf("ends %v", ends)
		}
		if p := peer.readDelivery(); p != "<next!" {
			t.Errorf("got %q", p)
		}
		peer.write(0, &amqp.Disposition{Role: amqp.RoleReceiver, First: 0, Last: 1, Settled: true, State: amqp.Accepted{}})
		peer.h.wantCalls("outcome abc amqp.Accepted final true lost false sent true",
			"outcome next amqp.Accepted final true lost false sent true")
	})
}

// readDelivery returns the payload up to the end of the current delivery.
func (peer *testPeer) readDelivery() string {
	peer.t.Helper()
	var all []byte
	for {
		f := peer.next()
		tr, ok := f.body.(*amqp.Transfer)
		if !ok || tr.Aborted {
			peer.t.Fatalf("got %v", f.body)
		}
		if all = append(all, f.payload...); !tr.More {
			return string(all)
		}
	}
}

// A Feed reads only a bounded amount ahead of a slow receiver.
func TestFeedWaitsForItsReceiver(t *testing.T) {
	streaming(t, Config{}, 60000, 2, func(peer *testPeer, _ *Receiver, out *Sender) {
		f, w, _ := peer.feed(out, "abc")
		all := bytes.Repeat([]byte("0123456789"), 200000)
		w.put(all, io.EOF)
		f.Fill()
		if read, _ := w.state(); read == 0 || read > feedReadAhead+2*segmentSize+120000 {
			t.Errorf("%d bytes are read", read)
		}
		got := 0
		for more := true; more; {
			f := peer.next()
			tr := f.body.(*amqp.Transfer)
			got += len(f.payload)
			more = tr.More
			peer.write(0, &amqp.Flow{NextIncomingID: some(0), IncomingWindow: 1000})
		}
		if got != len(all)+4 {
			t.Errorf("got %d bytes of %d", got, len(all)+4)
		}
		if read, ends := w.state(); len(ends) != 1 || !ends[0] || w.written != read {
			t.Errorf("ends %v; %d bytes read, %d released", ends, read, w.written)
		}
	})
}

func TestInterruptedFeedEndsOnceAndReleasesItsBytes(t *testing.T) {
	for _, x := range []struct {
		name string
		end  func(peer *testPeer, f *Feed, w *testSource, out *Sender, ref SendRef)
		want []string
	}{
		{"with an error", func(peer *testPeer, f *Feed, w *testSource, _ *Sender, _ SendRef) {
			w.put([]byte("x"), errors.New("gone"))
			f.Fill()
			for !next[*amqp.Transfer](peer).Aborted {
			}
		}, []string{"outcome abc <nil> final true lost true sent true"}},
		{"canceled", func(peer *testPeer, _ *Feed, _ *testSource, out *Sender, ref SendRef) {
			if !out.Abort(ref) || !next[*amqp.Transfer](peer).Aborted {
				peer.t.Error("not canceled")
			}
		}, []string{"outcome abc <nil> final true lost true sent true"}},
		{"with its link", func(peer *testPeer, _ *Feed, _ *testSource, _ *Sender, _ SendRef) {
			peer.write(0, &amqp.Detach{Handle: 1, Closed: true})
			next[*amqp.Detach](peer)
		}, []string{"outcome abc <nil> final true lost true sent true", "detached out closed true err - response false lost false"}},
		{"with its connection", func(peer *testPeer, _ *Feed, _ *testSource, _ *Sender, _ SendRef) {
			_ = peer.nc.Close()
		}, nil},
	} {
		t.Run(x.name, func(t *testing.T) {
			streaming(t, Config{}, 512, 1000, func(peer *testPeer, _ *Receiver, out *Sender) {
				f, w, ref := peer.feed(out, "abc")
				next[*amqp.Transfer](peer)
				x.end(peer, f, w, out, ref)
				if _, ends := w.state(); len(ends) != 1 || ends[0] {
					t.Errorf("ends %v", ends)
				}
				f.Fill()
				if read, ends := w.state(); len(ends) != 1 || w.written != read {
					t.Errorf("ends %v; %d bytes read, %d released", ends, read, w.written)
				}
				if x.want != nil {
					peer.h.wantCalls(x.want...)
				}
			})
		})
	}
}

// Closing an unsent Feed does not call its end function, and leaves the caller's reference to the first bytes intact.
func TestClosingAnUnsentFeedDoesNotCallItsEndFunction(t *testing.T) {
	streaming(t, Config{}, 512, 1000, func(peer *testPeer, _ *Receiver, out *Sender) {
		w := &testSource{}
		m := NewMessage([]byte("abc"), nil)
		f := NewFeed(m, m.Bytes(), w, w.ended)
		f.Close()
		if _, err := out.Send(&Outgoing{Tap: f.Tap}, nil); !errors.Is(err, ErrAborted) {
			t.Error(err)
		}
		if _, ends := w.state(); ends != nil || string(m.Bytes()) != "abc" {
			t.Errorf("ends %v, %q", ends, m.Bytes())
		}
		m.Release()
	})
}

// A Tap that is read directly causes backpressure like one that is sent.
func TestTapIsRead(t *testing.T) {
	streaming(t, Config{StreamThreshold: 5}, 512, 1000, func(peer *testPeer, in *Receiver, _ *Sender) {
		var tap *Tap
		more := 0
		peer.h.onDelivered = func(_ *Receiver, d *Delivery) {
			tap = d.Stream.Tap(2, 10)
			tap.OnReadable(func() { more++ })
		}
		read := func(size int, want string, wantErr error) {
			t.Helper()
			synctest.Wait()
			b := make([]byte, size)
			if n, err := tap.Read(b); string(b[:n]) != want || !errors.Is(err, wantErr) {
				t.Errorf("read %q, %v; want %q, %v", b[:n], err, want, wantErr)
			}
		}
		peer.write(0, firstTransfer(0), []byte("0123456789")...)
		read(4, "2345", nil)
		read(100, "6789", nil)
		read(100, "", nil)
		peer.write(0, &amqp.Transfer{More: true}, []byte("abcdefghijklmnopqrst")...)
		if _, _, over := peer.state(in); over != 1 || more != 1 {
			t.Errorf("%d lagging streams, %d OnReadable calls; want 1 and 1", over, more)
		}
		read(12, "abcdefghijkl", nil)
		if _, _, over := peer.state(in); over != 0 {
			t.Errorf("%d lagging streams", over)
		}
		peer.write(0, &amqp.Transfer{}, 'u')
		read(100, "mnopqrstu", io.EOF)
		read(100, "", io.EOF)
		tap.Close()

		peer.write(0, firstTransfer(1), []byte("0123456789")...)
		read(100, "23456789", nil)
		more = 0
		peer.write(0, &amqp.Transfer{Aborted: true})
		read(100, "", ErrAborted)
		if more != 1 {
			t.Errorf("%d OnReadable calls, want 1", more)
		}
		tap.Close()
	})
}
