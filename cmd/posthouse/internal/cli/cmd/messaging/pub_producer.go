package messaging

import (
	"context"
	"crypto/sha256"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"strings"
	"time"

	goamqp "github.com/Azure/go-amqp"
	"github.com/schollz/progressbar/v3"

	"github.com/posthouse/posthouse/cmd/posthouse/amqpclient"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/command"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/exit"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/human"
)

// withMessageIDs wraps next to skip the messages before --from and to give each message an ID made of its number and a
// hash of its content. A rerun thus repeats the IDs, while equal lines and changed content get distinct ones.
func (p *pub) withMessageIDs(next func() (*goamqp.Message, error)) (func() (*goamqp.Message, error), error) {
	switch {
	case p.producer == "":
		return nil, exit.Usagef("--producer: the name is empty; use one that identifies this publisher or job")
	case p.size != "":
		return nil, exit.Usagef("--producer cannot be used with --size, whose random bytes differ on each run; pass a body")
	case p.from < 1:
		return nil, exit.Usagef("--from: must be at least 1, got %d", p.from)
	}
	n := 0
	return func() (*goamqp.Message, error) {
		var m *goamqp.Message
		for {
			var err error
			if m, err = next(); errors.Is(err, io.EOF) && n+1 < p.from {
				return nil, exit.Usagef("--from: %d is past the end of the input, which has %s", p.from, human.Plural(n, "message"))
			} else if err != nil {
				return nil, err
			}
			if n++; n >= p.from {
				break
			}
		}
		p.dedup.count()
		if m.Properties == nil {
			m.Properties = &goamqp.MessageProperties{}
		}
		hash := contentHash(string(m.GetData()), p.subject, p.groupID, strings.Join(p.properties, "\n"))
		m.Properties.MessageID = fmt.Sprintf("%d-%s", n, hash)
		return m, nil
	}, nil
}

// dedupTracker tracks whether a producer's first message is still in the deduplication window, which makes it safe to
// rerun the command from the start.
type dedupTracker struct {
	window   amqpclient.DedupWindow
	messages uint64
	start    time.Time
	warn     func(string)
	warned   bool
}

// count counts a message, and warns once when the first messages leave the window. It warns early because a killed
// command cannot.
func (p *dedupTracker) count() {
	if p.messages++; p.messages == 1 {
		p.start = time.Now()
	}
	if p.window != (amqpclient.DedupWindow{}) && !p.warned && p.outsideWindow() {
		p.warned = true
		p.warn(fmt.Sprintf("The first messages have left the deduplication window (%s messages or %v). "+
			"If interrupted, rerun only with --from.", human.Count(int64(p.window.Messages)), p.window.Time))
	}
}

func (p *dedupTracker) outsideWindow() bool {
	return p.messages > p.window.Messages || time.Since(p.start) >= p.window.Time
}

// advice tells the user how to safely publish the messages that were not accepted.
func (p *dedupTracker) advice(q *queue, r *pubResult) string {
	switch {
	case p.window == (amqpclient.DedupWindow{}):
		return ""
	case !p.outsideWindow():
		return fmt.Sprintf(" (rerun the same command within %s; duplicates are discarded)", human.Age(p.window.Time-time.Since(p.start)))
	case r.Refused == 0 && r.Unknown+r.Unsent > 0:
		m, _ := q.front()
		number, _, _ := strings.Cut(m.Properties.MessageID.(string), "-")
		return fmt.Sprintf(" (rerun with --from %s; earlier messages were accepted and would be duplicated)", number)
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

// reconnectDelay is a producer's pause after a failed connection attempt.
const reconnectDelay = 200 * time.Millisecond

// queue yields the messages to publish: first those to resend, then new ones from the source.
type queue struct {
	resend []*goamqp.Message // sent, but without an outcome
	peeked *goamqp.Message   // read from the source, not yet sent
	next   func() (*goamqp.Message, error)
}

func (q *queue) front() (*goamqp.Message, error) {
	if len(q.resend) > 0 {
		return q.resend[0], nil
	}
	if q.peeked == nil {
		m, err := q.next()
		if err != nil {
			return nil, err
		}
		q.peeked = m
	}
	return q.peeked, nil
}

func (q *queue) pop() {
	if len(q.resend) > 0 {
		q.resend = q.resend[1:]
	} else {
		q.peeked = nil
	}
}

// publishAll publishes the queue. A producer reconnects and resends after a lost connection, until it has made no
// progress for --timeout.
func (p *pub) publishAll(ctx context.Context, address string, q *queue, bar *progressbar.ProgressBar) (*pubResult, error) {
	defer bar.Finish()
	all := &pubResult{}
	var deadline time.Time // zero until the first link ends
	for {
		conn, publisher, err := p.attach(ctx, address)
		switch {
		case err == nil:
			more, err := p.publish(ctx, publisher, q, bar)
			conn.Close()
			if err != nil {
				return nil, err
			}
			if deadline.IsZero() || more.Accepted > 0 {
				deadline = time.Now().Add(p.Timeout)
			}
			all.add(more)
		case deadline.IsZero():
			return nil, err
		default:
			all.Error = exit.Text(err)
			command.Sleep(ctx, reconnectDelay)
		}
		if p.producer == "" || len(q.resend) == 0 || ctx.Err() != nil || time.Now().After(deadline) {
			return all, nil
		}
	}
}

// add merges the result of a further attempt, which began with the messages whose outcome was unknown.
func (r *pubResult) add(more *pubResult) {
	if r.Refused == 0 {
		r.Error = more.Error
	}
	r.Accepted += more.Accepted
	r.Refused += more.Refused
	r.Seconds += more.Seconds
	r.Unknown = more.Unknown
	r.Unsent = more.Unsent
}
