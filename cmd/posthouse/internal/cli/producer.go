package cli

import (
	"context"
	"crypto/sha256"
	"encoding/binary"
	"fmt"
	"strings"
	"time"

	goamqp "github.com/Azure/go-amqp"
	"github.com/schollz/progressbar/v3"

	"github.com/posthouse/posthouse/cmd/posthouse/amqpclient"
)

// named gives each message an id that is the same when the same command is run again: its number and a hash of what is in it. So the
// same line twice is two messages, and a command that was changed publishes what is new.
func (p *pub) named(next func() (*goamqp.Message, error)) (func() (*goamqp.Message, error), error) {
	switch {
	case p.producer == "":
		return nil, usage("--producer: it is empty; name whoever publishes, or this job")
	case p.size != "":
		return nil, usage("--producer: the random bytes of --size are others when they are published again; name a body")
	case p.from < 1:
		return nil, usage("--from: %d is not 1 or more", p.from)
	}
	n := 0
	return func() (*goamqp.Message, error) {
		var m *goamqp.Message
		for {
			var err error
			if m, err = next(); err != nil {
				return nil, err
			}
			if n++; n >= p.from {
				break
			}
		}
		p.past.goesOn()
		if m.Properties == nil {
			m.Properties = &goamqp.MessageProperties{}
		}
		m.Properties.MessageID = fmt.Sprintf("%d-%s", n, contentHash(string(m.GetData()), p.subject, strings.Join(p.properties, "\n")))
		return m, nil
	}, nil
}

// past is what a producer's command has published. It may be run again from its beginning for as long as its first message is known.
type past struct {
	window   amqpclient.Window
	messages uint64
	began    time.Time
	warn     func(string)
	warned   bool
}

// goesOn counts a message, and says so when the first ones are forgotten: there may be nobody to ask when the command is cut off.
func (p *past) goesOn() {
	if p.messages++; p.messages == 1 {
		p.began = time.Now()
	}
	if p.window != (amqpclient.Window{}) && !p.warned && p.forgotten() {
		p.warned = true
		p.warn(fmt.Sprintf("The first messages are not known any more (%s others, or %v): if this is cut off, don't run it again without --from.", thousands(int64(p.window.Messages)), p.window.Time))
	}
}

func (p *past) forgotten() bool {
	return p.messages > p.window.Messages || time.Since(p.began) >= p.window.Time
}

// advice says how to get in what was not accepted.
func (p *past) advice(q *queue, r *pubResult) string {
	switch {
	case p.window == (amqpclient.Window{}):
		return ""
	case !p.forgotten():
		return fmt.Sprintf(" (run it again as it is within %s: nothing is kept twice)", age(p.window.Time-time.Since(p.began)))
	case r.Refused == 0 && r.Unknown+r.Unsent > 0:
		m, _ := q.front()
		number, _, _ := strings.Cut(m.Properties.MessageID.(string), "-")
		return fmt.Sprintf(" (run it again with --from %s: what is before it was accepted, and would be kept twice)", number)
	}
	return " (don't run it again as it is: its first messages are not known any more, and would be kept twice)"
}

func contentHash(parts ...string) string {
	var b []byte
	for _, s := range parts {
		b = append(binary.AppendUvarint(b, uint64(len(s))), s...)
	}
	sum := sha256.Sum256(b)
	return fmt.Sprintf("%x", sum[:8])
}

// tryAgain is how long a producer waits before it connects again where nobody was there.
const tryAgain = 200 * time.Millisecond

// queue gives what is to be published, in order: what has no outcome yet, and then what the source gives. A message leaves it when it is sent.
type queue struct {
	again []*goamqp.Message // sent before, without an outcome
	fresh *goamqp.Message   // taken from the source, and not sent yet
	next  func() (*goamqp.Message, error)
}

func (q *queue) front() (*goamqp.Message, error) {
	if len(q.again) > 0 {
		return q.again[0], nil
	}
	if q.fresh == nil {
		m, err := q.next()
		if err != nil {
			return nil, err
		}
		q.fresh = m
	}
	return q.fresh, nil
}

func (q *queue) pop() {
	if len(q.again) > 0 {
		q.again = q.again[1:]
	} else {
		q.fresh = nil
	}
}

// publishAll publishes a queue. A producer whose connection is lost connects again and begins with what has no outcome, until that has
// got it no further for --timeout.
func (p *pub) publishAll(ctx context.Context, address string, q *queue, bar *progressbar.ProgressBar) (*pubResult, error) {
	defer bar.Finish()
	all := &pubResult{}
	var patience time.Time // zero until the first link has ended
	for {
		conn, publisher, err := p.attach(ctx, address)
		switch {
		case err == nil:
			more, err := p.publish(ctx, publisher, q, bar)
			conn.Close()
			if err != nil {
				return nil, err
			}
			if patience.IsZero() || more.Accepted > 0 {
				patience = time.Now().Add(p.timeout)
			}
			all.add(more)
		case patience.IsZero():
			return nil, err
		default:
			all.Error = words(err)
			select {
			case <-ctx.Done():
			case <-time.After(tryAgain):
			}
		}
		if p.producer == "" || len(q.again) == 0 || ctx.Err() != nil || time.Now().After(patience) {
			return all, nil
		}
	}
}

// add adds what became of the messages that were unknown, and of those after them.
func (r *pubResult) add(more *pubResult) {
	if r.Refused == 0 {
		r.Error = more.Error
	}
	r.Accepted += more.Accepted
	r.Refused += more.Refused
	r.Seconds += more.Seconds
	r.Unknown, r.Unsent = more.Unknown, more.Unsent
}
