package messaging

import (
	"crypto/sha256"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"strings"
	"time"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/exit"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/human"
	"github.com/posthouse/posthouse/waypoint/client"
)

// withMessageIDs implements --producer. It wraps a source of messages, skips the messages before --from, and gives each remaining
// message an ID. A rerun repeats the same IDs, so the node discards the duplicates.
//
// An ID is the message's number and a hash of its content. The number keeps two equal lines apart, and the hash gives an edited
// line a new ID.
func (p *pub) withMessageIDs(next func() (client.Message, error)) (func() (client.Message, error), error) {
	switch {
	case p.producer == "":
		return nil, exit.Usagef("--producer: the name is empty; use one that identifies this publisher or job")
	case p.size != "":
		return nil, exit.Usagef("--producer cannot be used with --size, whose random bytes differ on each run; pass a body")
	case p.from < 1:
		return nil, exit.Usagef("--from: must be at least 1, got %d", p.from)
	}
	n := 0
	return func() (client.Message, error) {
		var m client.Message
		var err error
		for {
			if m, err = next(); errors.Is(err, io.EOF) && n+1 < p.from {
				return m, exit.Usagef("--from: %d is past the end of the input, which has %s", p.from, human.Plural(n, "message"))
			} else if err != nil && !errors.Is(err, errTooLarge) {
				return m, err
			}
			// A message that is too large has a number too, so that later IDs stay the same when the user shortens it.
			if n++; n >= p.from {
				break
			}
		}
		if err != nil {
			return m, err
		}
		p.dedup.count()
		m.ID = fmt.Sprintf("%d-%s", n, contentHash(string(m.Body), p.subject, p.groupID, strings.Join(p.properties, "\n")))
		return m, nil
	}, nil
}

// dedupTracker tracks whether a producer's first message is still in the deduplication window. While that holds, it is safe to
// rerun the command from the start.
type dedupTracker struct {
	window   client.DedupWindow
	messages uint64
	start    time.Time
	stderr   io.Writer
	warned   bool
}

// count counts a message, and warns once when the first messages leave the window. The warning is printed immediately, because
// the command may be killed before it can print the final advice.
func (p *dedupTracker) count() {
	if p.messages++; p.messages == 1 {
		p.start = time.Now()
	}
	if p.window != (client.DedupWindow{}) && !p.warned && p.outsideWindow() {
		p.warned = true
		fmt.Fprintf(p.stderr, "The first messages have left the deduplication window (%s messages or %v). "+
			"If interrupted, rerun only with --from.\n", human.Count(int64(p.window.Messages)), p.window.Time)
	}
}

func (p *dedupTracker) outsideWindow() bool {
	return p.messages > p.window.Messages || time.Since(p.start) >= p.window.Time
}

// advice tells the user how to safely publish the messages that were not accepted. It takes the value of --from.
func (p *dedupTracker) advice(from int, r *pubResult) string {
	switch {
	case p.window == (client.DedupWindow{}):
		return ""
	case !p.outsideWindow():
		return fmt.Sprintf(" (rerun the same command within %s; duplicates are discarded)", human.Age(p.window.Time-time.Since(p.start)))
	case r.Refused == 0 && r.Unknown+r.Unsent > 0:
		return fmt.Sprintf(" (rerun with --from %d; earlier messages were accepted and would be duplicated)", from+r.acceptedPrefix)
	}
	return " (do not rerun the same command: its first messages have left the deduplication window and would be duplicated)"
}

func contentHash(parts ...string) string {
	var b []byte
	for _, s := range parts {
		b = append(binary.AppendUvarint(b, uint64(len(s))), s...)
	}
	sum := sha256.Sum256(b)
	return fmt.Sprintf("%x", sum[:8])
}
