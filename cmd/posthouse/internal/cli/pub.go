package cli

import (
	"bufio"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"io"
	"os"
	"strings"
	"sync/atomic"
	"time"

	goamqp "github.com/Azure/go-amqp"
	"github.com/schollz/progressbar/v3"
	"github.com/spf13/cobra"
	"golang.org/x/term"

	"github.com/posthouse/posthouse/cmd/posthouse/amqpclient"
	"github.com/posthouse/posthouse/waypoint/model"
)

type pub struct {
	*common
	count      int
	size       string
	file       string
	lines      bool
	window     int
	durable    bool
	ttl        time.Duration
	subject    string
	properties []string
	producer   string
	from       int

	past past // of a producer
}

// pubResult is what pub prints.
type pubResult struct {
	Accepted int64   `json:"accepted"`
	Refused  int64   `json:"refused"`
	Unknown  int64   `json:"unknown"`
	Unsent   int64   `json:"unsent,omitempty"` // the node gave no credit for it
	Seconds  float64 `json:"seconds"`
	Error    string  `json:"error,omitempty"` // of the first that was not accepted
}

func newPub(c *common) *cobra.Command {
	p := &pub{common: c}
	cmd := &cobra.Command{
		Use:   "pub ADDRESS [BODY]",
		Short: "Publish messages",
		Long: `Publish one message with BODY, or --count of them, or one for each line of standard input (--lines), or a file.
Each message waits for its outcome: accepted means that every durable subscription to ADDRESS has it on a majority of
disks. Exits with 3 if a message was refused or its outcome is unknown.

With --producer a message is kept once, however often it is published: what has no outcome when the connection is lost is published
again, and so may be the whole command, at any node, within the window that the address's policy sets (10 minutes and 100,000 messages).
Beyond that the first messages would be kept twice: a command that was longer goes on with --from, and says where.
Its message-ids are made of the number and content of each message: take another name to publish the same again.`,
		Example: `  posthouse pub orders 'order 4711'
  posthouse pub orders --count 100000 --size 1KiB --window 1000
  tail -f app.log | posthouse pub logs --lines
  posthouse pub orders --file order.json --property type=new --subject order
  posthouse pub orders --lines --producer import-7 < orders.txt     may be run again if it is cut off
  posthouse pub orders 'order 4711' --trace frames     and what goes over the wire`,
		Args: cobra.RangeArgs(1, 2),
		RunE: func(cmd *cobra.Command, args []string) error { return p.run(cmd, args) },
	}
	f := cmd.Flags()
	f.IntVarP(&p.count, "count", "n", 1, "how many times to publish the message")
	f.StringVar(&p.size, "size", "", "publish random bytes of this size instead of BODY, e.g. 128B, 1KiB")
	f.StringVarP(&p.file, "file", "f", "", "publish a file's content (- is standard input)")
	f.BoolVar(&p.lines, "lines", false, "publish each line of standard input as a message")
	f.IntVarP(&p.window, "window", "w", 100, "messages on their way without an answer")
	f.BoolVar(&p.durable, "durable", true, "set the header's durable flag")
	f.DurationVar(&p.ttl, "ttl", 0, "time to live: after that it is delivered to no durable subscription any more, e.g. 30s (0: none)")
	f.StringVar(&p.subject, "subject", "", "the message's subject")
	f.StringVar(&p.producer, "producer", "", "name of whoever publishes, or of this job: its messages are kept once, however often it is run")
	f.IntVar(&p.from, "from", 1, "with --producer: the message to begin with, where an earlier run has got the first ones in")
	p.frames.addFlags(f)
	f.StringArrayVarP(&p.properties, "property", "p", nil, "application property KEY=VALUE, any number of times")
	return cmd
}

func (p *pub) run(cmd *cobra.Command, args []string) error {
	next, total, err := p.source(args, newInterruptible(cmd.Context(), cmd.InOrStdin()))
	if err != nil {
		return err
	}
	if p.window < 1 {
		return usage("--window: %d is not 1 or more", p.window)
	}
	if cmd.Flags().Changed("producer") {
		if next, err = p.named(next); err != nil {
			return err
		}
	} else if cmd.Flags().Changed("from") {
		return usage("--from: it needs --producer, by which the messages are known")
	}
	if err := p.frames.begin(cmd.ErrOrStderr(), p.output); err != nil {
		return err
	}
	bar := progress(cmd.ErrOrStderr(), total, "publishing")
	p.past.warn = func(text string) { fmt.Fprintln(cmd.ErrOrStderr(), text) }
	q := &queue{next: next}
	result, err := p.publishAll(cmd.Context(), args[0], q, bar)
	if err != nil {
		return err
	}
	if err := p.print(cmd.OutOrStdout(), args[0], result, p.past.advice(q, result)); err != nil {
		return err
	}
	if cmd.Context().Err() != nil && !p.lines {
		return errors.New("interrupted before all were published")
	}
	return nil
}

// attach connects, and attaches a link to address.
func (p *pub) attach(ctx context.Context, address string) (*goamqp.Conn, *amqpclient.Publisher, error) {
	soon, cancel := context.WithTimeout(ctx, p.timeout)
	defer cancel()
	conn, err := p.dial(soon, "")
	if err != nil {
		return nil, nil, err
	}
	var publisher *amqpclient.Publisher
	if p.producer != "" {
		publisher, err = amqpclient.NewProducer(soon, conn, address, p.producer, p.window)
	} else {
		publisher, err = amqpclient.NewPublisher(soon, conn, address, "", p.window)
	}
	if err != nil {
		conn.Close()
		return nil, nil, err
	}
	p.past.window = publisher.Window()
	return conn, publisher, nil
}

// lastAnswers is how long answers are waited for once somebody has asked to stop.
const lastAnswers = 2 * time.Second

// publish sends what is in the queue, until ctx ends, and waits for all answers. What has none is in the queue again.
func (p *pub) publish(ctx context.Context, publisher *amqpclient.Publisher, q *queue, bar *progressbar.ProgressBar) (*pubResult, error) {
	var counts [amqpclient.Unknown + 1]atomic.Int64
	var firstError atomic.Pointer[string]
	var unknown []*goamqp.Message // in order; read when all are answered
	answered := func(m *goamqp.Message, o amqpclient.Outcome, err error) {
		if o == amqpclient.Unknown {
			unknown = append(unknown, m)
		}
		counts[o].Add(1)
		if err != nil {
			text := words(err)
			firstError.CompareAndSwap(nil, &text)
		}
		bar.Add(1)
	}
	start := time.Now()
	var sendErr error
	var last *goamqp.Message // could not be sent, or not whole
	for {
		m, err := q.front()
		if errors.Is(err, io.EOF) || ctx.Err() != nil {
			break // what is sent is still answered
		}
		if err != nil {
			return nil, err
		}
		sendCtx, cancel := context.WithTimeout(ctx, p.timeout)
		sendErr = publisher.Publish(sendCtx, m, func(o amqpclient.Outcome, err error) { answered(m, o, err) })
		cancel()
		if sendErr != nil {
			last = m
			break
		}
		q.pop()
	}
	flushed := make(chan struct{})
	go func() { publisher.Flush(); close(flushed) }()
	select {
	case <-flushed:
	case <-ctx.Done():
		select {
		case <-flushed:
		case <-time.After(lastAnswers):
			return nil, errors.New("interrupted; not all that was sent is answered")
		}
	}
	r := &pubResult{Accepted: counts[amqpclient.Accepted].Load(), Refused: counts[amqpclient.Refused].Load(), Seconds: time.Since(start).Seconds()}
	if text := firstError.Load(); text != nil {
		r.Error = *text
	}
	if sendErr != nil {
		var e *goamqp.Error
		if errors.As(sendErr, &e) && e.Condition == goamqp.ErrCondTransferLimitExceeded {
			if len(q.again) == 0 {
				r.Unsent++
			}
			sendErr = fmt.Errorf("the node gave no credit for a message in %v (nobody is there, and the address gives each message to one who is; or it is short of disk or memory, or without a majority)", p.timeout)
		} else {
			q.pop()
			unknown = append(unknown, last)
		}
		if r.Error == "" {
			r.Error = words(sendErr)
		}
	}
	q.again = append(unknown, q.again...)
	r.Unknown = int64(len(q.again))
	return r, nil
}

func (p *pub) print(w io.Writer, address string, r *pubResult, advice string) error {
	if p.output == "json" {
		if err := printJSON(w, r); err != nil {
			return err
		}
	} else {
		rate := ""
		if n := r.Accepted + r.Refused + r.Unknown; n > 1 && r.Seconds > 0 {
			rate = fmt.Sprintf(" in %s (%s/s)", age(time.Duration(r.Seconds*float64(time.Second))), thousands(int64(float64(n)/r.Seconds)))
		}
		unsent := ""
		if r.Unsent > 0 {
			unsent = ", the rest not sent"
		}
		fmt.Fprintf(w, "%s: %s accepted, %s refused, %s unknown%s%s\n", address, thousands(r.Accepted), thousands(r.Refused), thousands(r.Unknown), unsent, rate)
	}
	if r.Refused+r.Unknown+r.Unsent > 0 {
		return &exitError{ExitUnsent, fmt.Errorf("not all were accepted: %s%s", r.Error, advice)}
	}
	return nil
}

// source returns what gives the messages (io.EOF after the last) and how many there will be, -1 if unknown.
func (p *pub) source(args []string, stdin io.Reader) (func() (*goamqp.Message, error), int, error) {
	template, err := p.template()
	if err != nil {
		return nil, 0, err
	}
	given := 0
	for _, is := range []bool{len(args) == 2, p.size != "", p.file != "", p.lines} {
		if is {
			given++
		}
	}
	if given != 1 {
		return nil, 0, usage("say what to publish, in one way: BODY, --size, --file or --lines")
	}
	if p.lines {
		return p.lineSource(template, stdin), -1, nil
	}
	body, err := p.body(args, stdin)
	if err != nil {
		return nil, 0, err
	}
	if p.count < 1 {
		return nil, 0, usage("--count: %d is not 1 or more", p.count)
	}
	left := p.count
	return func() (*goamqp.Message, error) {
		if left == 0 {
			return nil, io.EOF
		}
		left--
		return template(body), nil
	}, p.count, nil
}

func (p *pub) body(args []string, stdin io.Reader) ([]byte, error) {
	switch {
	case p.size != "":
		n, err := model.ParseSize(p.size)
		if err != nil {
			return nil, usage("--size: %w", err)
		}
		body := make([]byte, n)
		rand.Read(body)
		return body, nil
	case p.file == "-":
		return io.ReadAll(stdin)
	case p.file != "":
		return os.ReadFile(p.file)
	}
	return []byte(args[1]), nil
}

func (p *pub) lineSource(template func([]byte) *goamqp.Message, stdin io.Reader) func() (*goamqp.Message, error) {
	lines := bufio.NewReader(stdin)
	return func() (*goamqp.Message, error) {
		line, err := lines.ReadBytes('\n')
		if len(line) == 0 && err != nil {
			return nil, err
		}
		return template([]byte(strings.TrimRight(string(line), "\r\n"))), nil
	}
}

// template returns what makes a message of a body.
func (p *pub) template() (func([]byte) *goamqp.Message, error) {
	properties := map[string]any{}
	for _, text := range p.properties {
		key, value, ok := strings.Cut(text, "=")
		if !ok || key == "" {
			return nil, usage("--property: %q is not KEY=VALUE", text)
		}
		properties[key] = value
	}
	return func(body []byte) *goamqp.Message {
		m := goamqp.NewMessage(body)
		m.Header = &goamqp.MessageHeader{Durable: p.durable, TTL: p.ttl, Priority: 4}
		if p.subject != "" {
			m.Properties = &goamqp.MessageProperties{Subject: &p.subject}
		}
		if len(properties) > 0 {
			m.ApplicationProperties = properties
		}
		return m
	}, nil
}

// progress is a bar on a terminal, and nothing elsewhere or for a few messages.
func progress(w io.Writer, total int, what string) *progressbar.ProgressBar {
	f, isFile := w.(*os.File)
	if total < 1000 && total >= 0 || !isFile || !term.IsTerminal(int(f.Fd())) {
		return progressbar.DefaultSilent(int64(total))
	}
	return progressbar.NewOptions(total, progressbar.OptionSetWriter(w), progressbar.OptionSetDescription(what),
		progressbar.OptionShowCount(), progressbar.OptionShowIts(), progressbar.OptionThrottle(100*time.Millisecond), progressbar.OptionClearOnFinish())
}
