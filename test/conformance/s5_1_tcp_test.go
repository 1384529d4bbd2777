//go:build e2e

package conformance

import "testing"

// 5.1: a peer that closes must shut down its output and keep reading. Otherwise further input causes a reset, which can
// discard its last frames.
func TestS5_1_LastFramesAreDelivered(t *testing.T) {
	more := make([]byte, 512<<10)
	t.Run("header", func(t *testing.T) {
		p := dial(t)
		p.writeBytes(header(0, 1, 1, 0))
		p.tryWrite(more)
		p.wantSomeHeader()
		p.wantEOF()
	})
	t.Run("close", func(t *testing.T) {
		p := connect(t, nil)
		p.writeBytes(rawFrame(0, composite(0x10))) // a second open, without a container-id
		p.tryWrite(more)
		p.wantClose()
	})
}
