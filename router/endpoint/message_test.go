package endpoint

import (
	"bytes"
	"io"
	"testing"
)

// A Feed's segments have both an owner and a buffer. In the pool of borrowed messages their buffers would never be
// reused, and would stay in memory uncharged.
func TestG07FeedBuffersAreNotRetained(t *testing.T) {
	streaming(t, Config{}, 60000, 1000, func(peer *testPeer, _ *Receiver, out *Sender) {
		f, source, _ := peer.feed(out, "abc")
		source.put(bytes.Repeat([]byte("x"), 16*segmentSize), io.EOF)
		f.Fill()
		peer.readDelivery()
		for range 16 {
			if m := borrowedMessages.Get().(*Message); m.buf != nil {
				peer.t.Fatalf("a borrowed message retains a buffer of %d bytes", cap(m.buf))
			}
		}
	})
}
