package snapshot

import (
	"bytes"
	"net"
	"testing"
	"time"

	"github.com/posthouse/posthouse/storage"
	"github.com/posthouse/posthouse/test/harness/testenv"
)

// Transfer messages are bounded in size, and survive a round trip.
func FuzzTransferMessage(f *testing.F) {
	seed := func(k messageKind, body []byte) {
		var b bytes.Buffer
		if err := (&transferStream{conn: fakeConn{&b}, idle: time.Minute}).send(k, body); err != nil {
			f.Fatal(err)
		}
		f.Add(b.Bytes())
	}
	seed(messageOffer, offer{Term: 3, Index: 7, Header: storage.Header{Version: 1, Index: 7}}.append(nil))
	seed(messageWant, appendWant(nil, 5))
	seed(messageStaged, nil)
	seed(messageRefused, []byte("disk full"))
	f.Add([]byte{byte(messageChunk), 0xff, 0xff, 0xff, 0xff})
	f.Fuzz(func(t *testing.T, b []byte) {
		testenv.LimitCost(t, len(b))
		in := bytes.NewBuffer(bytes.Clone(b))
		s := &transferStream{conn: fakeConn{in}, idle: time.Minute}
		for {
			_, body, err := s.receive(maxControlSize)
			if err != nil {
				return
			}
			if len(body) > maxControlSize {
				t.Fatalf("a body of %d bytes", len(body))
			}
			if n, err := parseWant(body); err == nil && !bytes.Equal(appendWant(nil, n), body) {
				t.Fatalf("%x is read as want %d", body, n)
			}
			if o, err := parseOffer(body); err == nil && !bytes.Equal(o.append(nil), body) {
				t.Fatalf("%x is read as offer %+v", body, o)
			}
		}
	})
}

// fakeConn is a connection backed by a buffer.
type fakeConn struct{ *bytes.Buffer }

func (fakeConn) Close() error                     { return nil }
func (fakeConn) LocalAddr() net.Addr              { return &net.TCPAddr{} }
func (fakeConn) RemoteAddr() net.Addr             { return &net.TCPAddr{} }
func (fakeConn) SetDeadline(time.Time) error      { return nil }
func (fakeConn) SetReadDeadline(time.Time) error  { return nil }
func (fakeConn) SetWriteDeadline(time.Time) error { return nil }
