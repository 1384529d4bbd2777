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

// well is what a Feed reads: what a test has put in.
type well struct {
	mu      sync.Mutex
	b       []byte
	read    int
	err     error
	written int
	ends    []bool
}

func (w *well) Read(b []byte) (int, error) {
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

func (w *well) Written(n int) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.written += n
}

func (w *well) put(b []byte, err error) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.b, w.err = append(w.b, b...), err
}

func (w *well) ended(complete bool) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.ends = append(w.ends, complete)
}

// state is how much was read, and what was told of the end.
func (w *well) state() (read int, ends []bool) {
	synctest.Wait()
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.read, w.ends
}

// feed sends a message that begins with text and goes on with what is put into the well.
func (tk *talk) feed(out *Sender, text string) (*Feed, *well, SendRef) {
	tk.t.Helper()
	w := &well{}
	m := NewMessage([]byte(text), nil)
	defer m.Release()
	f := NewFeed(m, m.Bytes(), w, w.ended)
	ref, err := out.Send(&Outgoing{Prefix: []byte("<"), Tap: f.Tap, Cookie: text}, nil)
	if err != nil {
		tk.t.Fatal(err)
	}
	return f, w, ref
}

func TestFeedGoesOutAsItIsRead(t *testing.T) {
	streaming(t, Config{}, 512, 1000, func(tk *talk, _ *Receiver, out *Sender) {
		f, w, _ := tk.feed(out, "abc")
		_, next, _ := tk.feed(out, "next")
		if fr := tk.next(); string(fr.payload) != "<abc" || !fr.body.(*amqp.Transfer).More {
			t.Errorf("got %q", fr.payload)
		}
		tk.wantIdle()
		w.put([]byte("def"), nil)
		next.put([]byte("!"), io.EOF)
		f.Fill()
		tk.want(0, &amqp.Transfer{Handle: 1, More: true}, []byte("def")...)
		if read, ends := next.state(); read != 0 || ends != nil {
			t.Errorf("%d bytes are read of a message that others are in front of; ends %v", read, ends)
		}
		w.put([]byte("g"), io.EOF)
		f.Fill()
		if p := tk.rest(); p != "g" {
			t.Errorf("got %q", p)
		}
		if _, ends := w.state(); len(ends) != 1 || !ends[0] {
			t.Errorf("ends %v", ends)
		}
		if p := tk.rest(); p != "<next!" {
			t.Errorf("got %q", p)
		}
		tk.say(0, &amqp.Disposition{Role: amqp.RoleReceiver, First: 0, Last: 1, Settled: true, State: amqp.Accepted{}})
		tk.h.wantCalls("outcome abc amqp.Accepted final true lost false sent true", "outcome next amqp.Accepted final true lost false sent true")
	})
}

// rest is the payload up to the end of a delivery.
func (tk *talk) rest() string {
	tk.t.Helper()
	var all []byte
	for {
		f := tk.next()
		tr, ok := f.body.(*amqp.Transfer)
		if !ok || tr.Aborted {
			tk.t.Fatalf("got %v", f.body)
		}
		if all = append(all, f.payload...); !tr.More {
			return string(all)
		}
	}
}

// Of a message that its receiver does not take little more is read than it may be ahead.
func TestFeedWaitsForItsReceiver(t *testing.T) {
	streaming(t, Config{}, 60000, 2, func(tk *talk, _ *Receiver, out *Sender) {
		f, w, _ := tk.feed(out, "abc")
		all := bytes.Repeat([]byte("0123456789"), 200000)
		w.put(all, io.EOF)
		f.Fill()
		if read, _ := w.state(); read == 0 || read > feedReadAhead+2*segmentSize+120000 {
			t.Errorf("%d bytes are read", read)
		}
		got := 0
		for more := true; more; {
			f := tk.next()
			tr := f.body.(*amqp.Transfer)
			got += len(f.payload)
			more = tr.More
			tk.say(0, &amqp.Flow{NextIncomingID: some(0), IncomingWindow: 1000})
		}
		if got != len(all)+4 {
			t.Errorf("got %d bytes of %d", got, len(all)+4)
		}
		if read, ends := w.state(); len(ends) != 1 || !ends[0] || w.written != read {
			t.Errorf("ends %v; %d bytes are read, %d out of memory", ends, read, w.written)
		}
	})
}

func TestFeedEnds(t *testing.T) {
	for _, x := range []struct {
		name string
		end  func(tk *talk, f *Feed, w *well, out *Sender, ref SendRef)
		want []string
	}{
		{"with an error", func(tk *talk, f *Feed, w *well, _ *Sender, _ SendRef) {
			w.put([]byte("x"), errors.New("gone"))
			f.Fill()
			for !next[*amqp.Transfer](tk).Aborted {
			}
		}, []string{"outcome abc <nil> final true lost true sent true"}},
		{"cancelled", func(tk *talk, _ *Feed, _ *well, out *Sender, ref SendRef) {
			if !out.Cancel(ref) || !next[*amqp.Transfer](tk).Aborted {
				tk.t.Error("not cancelled")
			}
		}, nil},
		{"with its link", func(tk *talk, _ *Feed, _ *well, _ *Sender, _ SendRef) {
			tk.say(0, &amqp.Detach{Handle: 1, Closed: true})
			next[*amqp.Detach](tk)
		}, []string{"outcome abc <nil> final true lost true sent true", "detached out closed true err - answer false lost false"}},
		{"with its connection", func(tk *talk, _ *Feed, _ *well, _ *Sender, _ SendRef) {
			_ = tk.nc.Close()
		}, nil},
	} {
		t.Run(x.name, func(t *testing.T) {
			streaming(t, Config{}, 512, 1000, func(tk *talk, _ *Receiver, out *Sender) {
				f, w, ref := tk.feed(out, "abc")
				next[*amqp.Transfer](tk)
				x.end(tk, f, w, out, ref)
				if _, ends := w.state(); len(ends) != 1 || ends[0] {
					t.Errorf("ends %v", ends)
				}
				f.Fill()
				if read, ends := w.state(); len(ends) != 1 || w.written != read {
					t.Errorf("ends %v; %d bytes are read, %d out of memory", ends, read, w.written)
				}
				if x.want != nil {
					tk.h.wantCalls(x.want...)
				}
			})
		})
	}
}

// A Feed whose Send fails is closed without a word, and what its beginning lies in is still the caller's.
func TestFeedThatIsNotSent(t *testing.T) {
	streaming(t, Config{}, 512, 1000, func(tk *talk, _ *Receiver, out *Sender) {
		w := &well{}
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

// A Tap can be read by its owner: he holds the publisher back as a link does.
func TestTapIsRead(t *testing.T) {
	streaming(t, Config{StreamThreshold: 5}, 512, 1000, func(tk *talk, in *Receiver, _ *Sender) {
		var tap *Tap
		more := 0
		tk.h.onDelivered = func(_ *Receiver, d *Delivery) {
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
		tk.say(0, begun(0), []byte("0123456789")...)
		read(4, "2345", nil)
		read(100, "6789", nil)
		read(100, "", nil)
		tk.say(0, &amqp.Transfer{More: true}, []byte("abcdefghijklmnopqrst")...)
		if _, _, over := tk.state(in); over != 1 || more != 1 {
			t.Errorf("%d held back, told %d times", over, more)
		}
		read(12, "abcdefghijkl", nil)
		if _, _, over := tk.state(in); over != 0 {
			t.Errorf("%d held back", over)
		}
		tk.say(0, &amqp.Transfer{}, 'u')
		read(100, "mnopqrstu", io.EOF)
		read(100, "", io.EOF)
		tap.Close()

		tk.say(0, begun(1), []byte("0123456789")...)
		read(100, "23456789", nil)
		more = 0
		tk.say(0, &amqp.Transfer{Aborted: true})
		read(100, "", ErrAborted)
		if more != 1 {
			t.Errorf("told %d times", more)
		}
		tap.Close()
	})
}
