package cli

import (
	"context"
	"io"
)

// interruptible reads from r until ctx ends; then reads return its error. A read that waits for a terminal or a pipe can't be taken back: its
// goroutine ends with the process, which ends soon.
type interruptible struct {
	ctx  context.Context
	r    io.Reader
	buf  []byte // owned by the goroutine that reads, while one does
	rest []byte
	got  chan readResult
	err  error
}

type readResult struct {
	n   int
	err error
}

func newInterruptible(ctx context.Context, r io.Reader) *interruptible {
	return &interruptible{ctx: ctx, r: r, buf: make([]byte, 64<<10), got: make(chan readResult, 1)}
}

// Read is an io.Reader's. It is called by one goroutine.
func (i *interruptible) Read(b []byte) (int, error) {
	if len(i.rest) == 0 {
		if i.err != nil {
			return 0, i.err
		}
		go func() {
			n, err := i.r.Read(i.buf)
			i.got <- readResult{n, err}
		}()
		select {
		case <-i.ctx.Done():
			i.err = i.ctx.Err()
			return 0, i.err
		case x := <-i.got:
			i.rest, i.err = i.buf[:x.n], x.err
		}
	}
	n := copy(b, i.rest)
	i.rest = i.rest[n:]
	if n == 0 && i.err != nil {
		return 0, i.err
	}
	return n, nil
}
