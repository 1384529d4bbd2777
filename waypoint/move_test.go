package waypoint

import (
	"errors"
	"io"
	"testing"

	"github.com/posthouse/posthouse/storage"
)

// failing is a rest of which some is read before it fails, or ends.
type failing struct{ err error }

func (f failing) Read(b []byte) (int, error) { return copy(b, "some"), f.err }
func (f failing) OnReadable(func())          {}
func (f failing) Close()                     {}

// Whose rest fails gets no answer from the agent: who moves the message must not wait for one.
func TestAFailedRestIsAnswered(t *testing.T) {
	for _, err := range []error{nil, io.EOF, storage.ErrNotFound} {
		answers := make(chan answer, 1)
		r := rest{failing{err}, receipt{7, answers}}
		if n, got := r.Read(make([]byte, 10)); n != 4 || !errors.Is(got, err) {
			t.Errorf("read %d, %v, want %v", n, got, err)
		}
		select {
		case a := <-answers:
			if a.of != 7 || !errors.Is(a.err, storage.ErrNotFound) {
				t.Errorf("%v is answered with %+v", err, a)
			}
		default:
			if errors.Is(err, storage.ErrNotFound) {
				t.Error("it is not answered")
			}
		}
	}
}
