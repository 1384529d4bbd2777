package messaging

import (
	"bufio"
	"bytes"
	"errors"
	"fmt"
	"io"
	"math"

	"github.com/posthouse/posthouse/router/common/textfile"
)

// lineReader reads text line by line, and never holds a whole line. So a caller can refuse the wrong file after a few bytes.
type lineReader struct {
	in     *bufio.Reader
	number int  // of the current line, from 1
	failed bool // next has failed, so no line is current
	isJSON bool // the input begins with a brace, so it is taken for JSON lines

	inLine  bool  // the current line has unread bytes
	isBlank bool  // only white space has been read from the current line
	room    int64 // how many more bytes the current line may have
}

func newLineReader(r io.Reader) *lineReader {
	return &lineReader{in: bufio.NewReader(textfile.NewReader(r))}
}

// next moves to the next line, which may have up to limit bytes. It returns io.EOF at the end of the input.
func (l *lineReader) next(limit int64) error {
	l.room = math.MaxInt64
	if _, err := io.Copy(io.Discard, l); err != nil {
		return err
	}
	first, err := l.in.Peek(1)
	if err != nil {
		l.failed = true
		return err
	}
	if l.number++; l.number == 1 {
		l.isJSON = first[0] == '{'
	}
	l.inLine, l.isBlank, l.room = true, true, limit
	return nil
}

// Read reads from the current line, including its line ending, and returns io.EOF after that.
func (l *lineReader) Read(b []byte) (int, error) {
	if !l.inLine {
		return 0, io.EOF
	}
	if _, err := l.in.Peek(1); err != nil {
		l.inLine = false
		return 0, err
	}
	part, _ := l.in.Peek(min(len(b), l.in.Buffered()))
	if end := bytes.IndexByte(part, '\n'); end >= 0 {
		part = part[:end+1]
	}
	if l.room -= int64(len(part)); l.room < 0 {
		return 0, errTooLarge
	}
	l.inLine = !bytes.HasSuffix(part, []byte("\n"))
	l.isBlank = l.isBlank && len(bytes.TrimSpace(part)) == 0
	return l.in.Read(b[:len(part)])
}

// nextBody returns the next line without its line ending. It skips blank lines only in JSON lines, where they cannot be records.
func (l *lineReader) nextBody(maxBytes int64) ([]byte, error) {
	for {
		if err := l.next(maxBytes); err != nil {
			return nil, err
		}
		line, err := io.ReadAll(l)
		if errors.Is(err, errTooLarge) {
			return nil, tooLarge(fmt.Sprint("line ", l.number), maxBytes)
		}
		body := bytes.TrimRight(line, "\r\n")
		if isWholeInput := l.number == 1 && !bytes.HasSuffix(line, []byte("\n")); isWholeInput && bytes.ContainsRune(body, '\r') {
			return nil, errors.New("the input has carriage returns but no line feed; convert its line endings, or publish it whole with --file")
		}
		if err != nil || !l.isBlank || !l.isJSON {
			return body, err
		}
	}
}
