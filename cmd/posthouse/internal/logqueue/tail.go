package logqueue

import (
	"bytes"
	"slices"
	"sync"
)

// Recent holds the latest lines of this process's log, for support bundles.
var Recent Tail

// privateMarks are substrings that identify the lines that must stay out of Recent, in the text and the JSON log format. Audit
// records and debug lines quote requests and failed logins, which can contain a misplaced secret, such as a password typed as the
// user name. The log's summary of suppressed repeated lines also contains the user names of failed logins.
var privateMarks = []string{" part=audit", `"part":"audit"`, " level=DEBUG", `"level":"DEBUG"`, "left out repeated log lines"}

// Tail keeps the last 1 MiB of a log. It is safe for concurrent use.
type Tail struct {
	mu      sync.Mutex
	preface []byte // the last crash report, which precedes text and is never cut off
	text    []byte
}

func (t *Tail) setPreface(preface []byte) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.preface = preface
}

// Write adds a line, unless the line contains any of privateMarks.
func (t *Tail) Write(line []byte) (int, error) {
	for _, mark := range privateMarks {
		if bytes.Contains(line, []byte(mark)) {
			return len(line), nil
		}
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	t.text = append(t.text, line...)
	for len(t.text) > maxBytes {
		_, t.text, _ = bytes.Cut(t.text, []byte("\n"))
	}
	return len(line), nil
}

// Bytes returns a copy of the lines, oldest first.
func (t *Tail) Bytes() []byte {
	t.mu.Lock()
	defer t.mu.Unlock()
	return slices.Concat(t.preface, t.text)
}
