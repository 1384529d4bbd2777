package cli

import (
	"io"
	"os"
	"strings"

	"golang.org/x/term"
)

// Terminal control sequences: ECMA-48 and common private modes.
const (
	enterScreen = "\x1b[?1049h\x1b[?25l\x1b[?7l" // alternate screen, hide the cursor, no line wrap
	leaveScreen = "\x1b[?7h\x1b[?25h\x1b[?1049l"
	toTop       = "\x1b[H"
	clearLine   = "\x1b[K" // from the cursor to the end
	clearRest   = "\x1b[J"
)

// screen is a full-screen view on a terminal. close restores the terminal.
type screen struct {
	in, out *os.File
	saved   *term.State
	quit    chan struct{} // closed when the user presses q or Ctrl-C
}

// openScreen takes over out. If in is a terminal, it reads keys from it.
func openScreen(in, out *os.File) (*screen, error) {
	s := &screen{in: in, out: out, quit: make(chan struct{})}
	if in != nil && term.IsTerminal(int(in.Fd())) {
		before, err := term.MakeRaw(int(in.Fd())) // so that keys are not echoed
		if err != nil {
			return nil, err
		}
		s.saved = before
		go s.readKeys() // runs until the process exits or the terminal closes
	}
	if _, err := io.WriteString(out, enterScreen); err != nil {
		s.close()
		return nil, err
	}
	return s, nil
}

func (s *screen) readKeys() {
	keys := make([]byte, 64)
	for {
		n, err := s.in.Read(keys)
		if err != nil || strings.ContainsAny(string(keys[:n]), "qQ\x03") { // in raw mode, Ctrl-C arrives as a byte
			close(s.quit)
			return
		}
	}
}

func (s *screen) size() (width, height int) {
	width, height, err := term.GetSize(int(s.out.Fd()))
	if err != nil || width <= 0 || height <= 0 {
		return standardWidth, standardHeight
	}
	return width, height
}

// draw replaces the screen's content in one write, to avoid flicker.
func (s *screen) draw(lines []string) error {
	var b strings.Builder
	b.WriteString(toTop)
	for i, line := range lines {
		if i > 0 {
			b.WriteString("\r\n")
		}
		b.WriteString(line + clearLine)
	}
	b.WriteString(clearRest)
	_, err := io.WriteString(s.out, b.String())
	return err
}

func (s *screen) close() {
	_, _ = io.WriteString(s.out, leaveScreen)
	if s.saved != nil {
		_ = term.Restore(int(s.in.Fd()), s.saved)
	}
}
