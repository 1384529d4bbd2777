package cli

import (
	"context"
	"io"
)

// interruptible is a reader that returns ctx's error once ctx is canceled. A blocked read from a terminal or pipe
// cannot be canceled, so its goroutine remains until the process exits.
type interruptible struct {
	ctx     context.Context
	r       io.Reader
	buf     []byte // owned by the reading goroutine while a read is pending
	unread  []byte
	results chan readResult
	err     error
}

type readResult struct {
	n   int
	err error
}

func newInterruptible(ctx context.Context, r io.Reader) *interruptible {
	return &interruptible{ctx: ctx, r: r, buf: make([]byte, 64<<10), results: make(chan readResult, 1)}
}

// Read implements io.Reader. It is not safe for concurrent use.
func (i *interruptible) Read(b []byte) (int, error) {
	if len(i.unread) == 0 {
		if i.err != nil {
			return 0, i.err
		}
		go func() {
			n, err := i.r.Read(i.buf)
			i.results <- readResult{n, err}
		}()
		select {
		case <-i.ctx.Done():
			i.err = i.ctx.Err()
			return 0, i.err
		case x := <-i.results:
			i.unread, i.err = i.buf[:x.n], x.err
		}
	}
	n := copy(b, i.unread)
	i.unread = i.unread[n:]
	if n == 0 && i.err != nil {
		return 0, i.err
	}
	return n, nil
}
