package cli

import (
	"context"
	"io"
	"os"
	"strings"

	"github.com/spf13/cobra"
	"golang.org/x/term"
)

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

// asTerminal returns stream as a file if it is a terminal, and otherwise nil.
func asTerminal(stream any) *os.File {
	if f, ok := stream.(*os.File); ok && term.IsTerminal(int(f.Fd())) {
		return f
	}
	return nil
}

// screen is a full-screen view on a terminal.
type screen struct{ out *os.File }

// withScreen takes over the command's output, which must be a terminal, calls show, and restores the terminal. The context
// of show is canceled when the user presses q or Ctrl-C.
func withScreen(cmd *cobra.Command, show func(context.Context, screen) error) error {
	ctx, quit := context.WithCancel(cmd.Context())
	defer quit()
	if in := asTerminal(cmd.InOrStdin()); in != nil {
		saved, err := term.MakeRaw(int(in.Fd())) // so that keys are not echoed
		if err != nil {
			return err
		}
		defer term.Restore(int(in.Fd()), saved)
		go readKeys(in, quit) // runs until the process exits or the terminal closes
	}
	out := asTerminal(cmd.OutOrStdout())
	defer io.WriteString(out, leaveScreen)
	if _, err := io.WriteString(out, enterScreen); err != nil {
		return err
	}
	return show(ctx, screen{out})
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

func (s screen) size() (width, height int) {
	width, height, err := term.GetSize(int(s.out.Fd()))
	if err != nil || width <= 0 || height <= 0 {
		return standardWidth, standardHeight
	}
	return width, height
}

// draw replaces the screen's content in one write, to avoid flicker.
func (s screen) draw(lines []string) error {
	frame := toTop + strings.Join(lines, clearLine+"\r\n") + clearLine + clearRest
	_, err := io.WriteString(s.out, frame)
	return err
}

// The size of the view when the output is not a terminal.
const (
	standardWidth  = 80
	standardHeight = 50
)
