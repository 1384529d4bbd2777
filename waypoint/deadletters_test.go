package waypoint

import (
	"errors"
	"io"
	"testing"

	"github.com/posthouse/posthouse/storage"
)

// fakeTail returns some bytes together with err.
type fakeTail struct{ err error }

func (f fakeTail) Read(b []byte) (int, error) { return copy(b, "some"), f.err }
func (f fakeTail) OnReadable(func())          {}
func (f fakeTail) Close()                     {}

// The store client reports no result for a publish whose tail fails, so tailReader must.
func TestTailErrorCompletesPublish(t *testing.T) {
	for _, err := range []error{nil, io.EOF, storage.ErrNotFound} {
		results := make(chan publishResult, 1)
		r := tailReader{fakeTail{err}, receipt{7, results}}
		if n, got := r.Read(make([]byte, 10)); n != 4 || !errors.Is(got, err) {
			t.Errorf("Read = %d, %v; want 4, %v", n, got, err)
		}
		select {
		case a := <-results:
			if a.index != 7 || !errors.Is(a.err, storage.ErrNotFound) {
				t.Errorf("read error %v: got result %+v", err, a)
			}
		default:
			if errors.Is(err, storage.ErrNotFound) {
				t.Error("got no result after a read error")
			}
		}
	}
}
