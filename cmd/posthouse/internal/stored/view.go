package stored

import (
	"bytes"
	"encoding/hex"
	"encoding/json"
	"errors"
	"io"
	"strings"
	"unicode"
	"unicode/utf8"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/human"
)

// View is a decoded message.
type View struct {
	Fields []Field
	Body   []byte // the body as Decode writes it
	// Truncated means that the body exceeded ReadView's limit. Body is then incomplete or empty, and Fields lacks the footer.
	Truncated bool
}

// ReadView decodes a message, and keeps at most limit bytes of the body. After an error, ReadView returns what was decoded up to
// the error.
func ReadView(encoded io.Reader, limit int64) (View, error) {
	body := limitedBuffer{limit: int(limit)}
	fields, err := Decode(&body, encoded, limit)
	if errors.Is(err, ErrTooLarge) {
		return View{Fields: fields, Body: withoutSplitRune(body.data), Truncated: true}, nil
	}
	return View{Fields: fields, Body: body.data}, err
}

// limitedBuffer keeps the first limit bytes written, and then fails with ErrTooLarge.
type limitedBuffer struct {
	data  []byte
	limit int
}

func (b *limitedBuffer) Write(p []byte) (int, error) {
	n := min(len(p), b.limit-len(b.data))
	b.data = append(b.data, p[:n]...)
	if n < len(p) {
		return n, ErrTooLarge
	}
	return n, nil
}

// withoutSplitRune removes an incomplete UTF-8 character from the end of b, so that a truncated text does not look binary.
func withoutSplitRune(b []byte) []byte {
	for i := max(len(b)-utf8.UTFMax, 0); i < len(b); i++ {
		if !utf8.FullRune(b[i:]) {
			return b[:i]
		}
	}
	return b
}

// Format formats a body for display. JSON is indented, other text keeps its layout, and anything else becomes a hex dump. The
// result has no control characters other than newlines and tabs.
func Format(body []byte) string {
	if !IsText(body) {
		return hex.Dump(body)
	}
	var indented bytes.Buffer
	if indentsCheaply(body) && json.Indent(&indented, body, "", "  ") == nil {
		body = indented.Bytes()
	}
	return human.EscapeLines(strings.ReplaceAll(string(body), "\r\n", "\n"))
}

// IsText reports whether a body is UTF-8 without ASCII control characters other than white space.
func IsText(body []byte) bool {
	return utf8.Valid(body) && !bytes.ContainsFunc(body, func(r rune) bool { return r < ' ' && !unicode.IsSpace(r) })
}

// indentsCheaply reports whether body is JSON that stays small when indented. The indented size of deeply nested JSON is
// quadratic in the original size.
func indentsCheaply(body []byte) bool {
	const maxGrowth = 8
	room := maxGrowth * len(body)
	depth := 0
	tokens := json.NewDecoder(bytes.NewReader(body))
	tokens.UseNumber()
	for room >= 0 {
		token, err := tokens.Token()
		if err != nil {
			return err == io.EOF
		}
		switch token {
		case json.Delim('{'), json.Delim('['):
			depth++
		case json.Delim('}'), json.Delim(']'):
			depth--
		}
		room -= 2 * depth // each token may start a line, indented by 2 spaces per level
	}
	return false
}
