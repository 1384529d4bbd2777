package output

import (
	"bufio"
	"context"
	"io"

	"github.com/spf13/cobra"
)

// interruptible is a reader that returns ctx's error once ctx is canceled. A blocked read from a terminal or pipe cannot be
// canceled, so the goroutine that reads remains until the process exits.
type interruptible struct {
	ctx context.Context
	r   io.Reader
}

// Stdin returns the command's standard input as an interruptible reader.
func Stdin(cmd *cobra.Command) io.Reader {
	return bufio.NewReaderSize(interruptible{cmd.Context(), cmd.InOrStdin()}, 64<<10)
}

// Read implements io.Reader. It is not safe for concurrent use.
func (i interruptible) Read(b []byte) (int, error) {
	if err := i.ctx.Err(); err != nil {
		return 0, err
	}
	// The goroutine needs its own buffer, because after an interrupt it outlives this call, and must not write to b.
	buf := make([]byte, len(b))
	var n int
	done := make(chan error, 1)
	go func() {
		var err error
		n, err = i.r.Read(buf)
		done <- err
	}()
	select {
	case <-i.ctx.Done():
		return 0, i.ctx.Err()
	case err := <-done:
		return copy(b, buf[:n]), err
	}
}
