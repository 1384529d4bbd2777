package cli

import (
	"io"
	"os"
	"strings"

	"golang.org/x/term"
)

// What a terminal is told, by ECMA-48 and the private modes that all of today's have.
const (
	enterScreen = "\x1b[?1049h\x1b[?25l\x1b[?7l" // another screen, no cursor, no line goes on in the next
	leaveScreen = "\x1b[?7h\x1b[?25h\x1b[?1049l"
	toTop       = "\x1b[H"
	clearLine   = "\x1b[K" // from here on
	clearRest   = "\x1b[J"
)

// screen is a terminal that is drawn on as a whole. close leaves it as it was.
type screen struct {
	in, out *os.File
	before  *term.State
	quit    chan struct{} // closed when somebody has pressed q or Ctrl-C
}

// openScreen begins to draw on out. in is where keys come from, if it is a terminal.
func openScreen(in, out *os.File) (*screen, error) {
	s := &screen{in: in, out: out, quit: make(chan struct{})}
	if in != nil && term.IsTerminal(int(in.Fd())) {
		before, err := term.MakeRaw(int(in.Fd())) // else keys would be drawn, too
		if err != nil {
			return nil, err
		}
		s.before = before
		go s.readKeys() // it ends with the process, or with the terminal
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
		if err != nil || strings.ContainsAny(string(keys[:n]), "qQ\x03") { // a raw terminal sends Ctrl-C as a key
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

// draw replaces what is there, in one write, so that nothing flickers.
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
	if s.before != nil {
		_ = term.Restore(int(s.in.Fd()), s.before)
	}
}
