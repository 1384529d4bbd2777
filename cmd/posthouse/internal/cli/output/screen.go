package output

import (
	"context"
	"fmt"
	"io"
	"os"
	"strings"

	"github.com/spf13/cobra"
	"golang.org/x/term"
)

// In this package, an interrupt ends every wait for input, and a function that changes the terminal's mode restores the mode
// before returning.

// Terminal control sequences: ECMA-48 and common private modes.
const (
	enterScreen = "\x1b[?1049h\x1b[?25l\x1b[?7l" // alternate screen, hide the cursor, no line wrap
	leaveScreen = "\x1b[?7h\x1b[?25h\x1b[?1049l"
	toTop       = "\x1b[H"
	clearLine   = "\x1b[K" // from the cursor to the end
	clearRest   = "\x1b[J"
	linesUp     = "\x1b[%dA"
	wrapOff     = "\x1b[?7l"
	wrapOn      = "\x1b[?7h"
)

// Terminal returns stream as an *os.File if stream is a terminal, and otherwise nil.
func Terminal(stream any) *os.File {
	if f, ok := stream.(*os.File); ok && term.IsTerminal(int(f.Fd())) {
		return f
	}
	return nil
}

// Screen is a full-screen view on a terminal.
type Screen struct{ out *os.File }

// WithScreen switches the command's output, which must be a terminal, to a full-screen view, calls show, and restores the
// terminal. The context passed to show is canceled when the user presses q or Ctrl-C.
func WithScreen(cmd *cobra.Command, show func(context.Context, Screen) error) error {
	ctx, quit := context.WithCancel(cmd.Context())
	defer quit()
	if in := Terminal(cmd.InOrStdin()); in != nil {
		saved, err := term.MakeRaw(int(in.Fd())) // so that keys are not echoed
		if err != nil {
			return err
		}
		defer term.Restore(int(in.Fd()), saved)
		go readKeys(in, quit) // runs until the process exits or the terminal closes
	}
	out := Terminal(cmd.OutOrStdout())
	defer fmt.Fprint(out, leaveScreen)
	if _, err := io.WriteString(out, enterScreen); err != nil {
		return err
	}
	return show(ctx, Screen{out})
}

func readKeys(in io.Reader, quit func()) {
	defer quit()
	keys := make([]byte, 64)
	for {
		n, err := in.Read(keys)
		if err != nil || strings.ContainsAny(string(keys[:n]), "qQ\x03") { // in raw mode, Ctrl-C arrives as a byte
			return
		}
	}
}

// Size returns the terminal's columns and rows, or StandardWidth and StandardHeight if the size is unknown.
func (s Screen) Size() (width, height int) {
	width, height, err := term.GetSize(int(s.out.Fd()))
	if err != nil || width <= 0 || height <= 0 {
		return StandardWidth, StandardHeight
	}
	return width, height
}

// Width returns the columns of stream if it is a terminal, and otherwise StandardWidth.
func Width(stream io.Writer) int {
	terminal := Terminal(stream)
	if terminal == nil {
		return StandardWidth
	}
	width, _ := Screen{terminal}.Size()
	return width
}

// Draw replaces the screen's content in one write, to avoid flicker.
func (s Screen) Draw(lines []string) error {
	// Clear each row before writing it, not afterwards. After a line that fills the row, the cursor stays on the last character,
	// so clearing would erase that character.
	rows, erase := make([]string, max(len(lines), 1)), clearRest
	copy(rows, lines)
	for i := len(rows) - 1; i >= 0; i-- {
		rows[i] = erase + rows[i]
		erase = clearLine // only the last row also clears the rows below it
	}
	_, err := io.WriteString(s.out, toTop+strings.Join(rows, "\r\n"))
	return err
}

// The size of the view when the output is not a terminal.
const (
	StandardWidth  = 80
	StandardHeight = 50
)
