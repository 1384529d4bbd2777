package endpoint

import "io"

// Read reads on, for an owner who takes the bytes himself in place of Send. It never waits: 0 without an error says that there is nothing yet, and
// OnMore's function is called when there is. The error is io.EOF at the message's end and ErrAborted if that will never come. Read and Close are to be
// called one at a time, without a connection's lock.
func (t *Tap) Read(b []byte) (n int, err error) {
	relieved, more := false, true
	for n < len(b) && more && err == nil {
		k, end := t.look(len(b) - n)
		switch {
		case t.aborted():
			err = ErrAborted
		case k > 0:
			p, m, last := t.take(k)
			n += copy(b[n:], p)
			m.Release()
			relieved = relieved || last
		case end:
			err = io.EOF
		default:
			more = t.ready()
		}
	}
	if relieved {
		t.stream.source.reopen()
	}
	return n, err
}

// OnReadable sets the function that is called, from any goroutine and without any lock, when there is more to read, or the message's end, after Read has
// found nothing. To be set before the first Read.
func (t *Tap) OnReadable(f func()) {
	t.stream.mu.Lock()
	defer t.stream.mu.Unlock()
	t.more = f
}
