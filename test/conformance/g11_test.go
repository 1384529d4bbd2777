//go:build e2e

package conformance

import (
	"testing"

	"github.com/posthouse/posthouse/router/amqp"
)

// Bad input affects only the smallest scope. A malformed message is rejected and its link stays usable. A malformed frame
// closes its own connection and no other.
func TestG11ErrorsHaveTheSmallestScope(t *testing.T) {
	if foreign() {
		t.Skip("the specification lets a server choose a wider scope")
	}
	snd, rcv := pair(newSession(t), 1)
	state := snd.outcome(snd.send([]byte("not a message"))).State
	if r, ok := state.(amqp.Rejected); !ok || r.Error == nil || r.Error.Condition != amqp.ErrCondDecodeError {
		t.Errorf("malformed message: got outcome %+v, want rejected with %s", state, amqp.ErrCondDecodeError)
	}

	other := connect(t, nil)
	other.writeBytes([]byte{0, 0, 0, 7, 2, 0, 0, 0}) // the size is smaller than a frame header
	other.wantClose(amqp.ErrCondFramingError)

	if got := roundTrip(t, snd, rcv, text("valid")); !sameText(got, text("valid")) {
		t.Errorf("got message %x, want the valid one", got)
	}
}
