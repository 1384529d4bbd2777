package messaging

import (
	"bufio"
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"io"
	"math"
	"os"
	"strings"
	"time"

	goamqp "github.com/Azure/go-amqp"
	"github.com/schollz/progressbar/v3"
	"github.com/spf13/cobra"

	"github.com/posthouse/posthouse/cmd/posthouse/amqpclient"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/command"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/exit"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/target"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/terminal"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/human"
	"github.com/posthouse/posthouse/router/model"
)

type pub struct {
	client
	count      int
	size       string
	file       string
	lines      bool
	window     int
	durable    bool
	ttl        time.Duration
	delay      time.Duration
	subject    string
	groupID    string
	properties []string
	producer   string
	from       int

	dedup dedupTracker // used with --producer
}

// pubResult is the summary that pub prints.
type pubResult struct {
	Accepted int64   `json:"accepted"`
	Refused  int64   `json:"refused"`
	Unknown  int64   `json:"unknown"`
	Unsent   int64   `json:"unsent,omitempty"` // not sent for lack of credit
	Seconds  float64 `json:"seconds"`
	Error    string  `json:"error,omitempty"` // the error of the first message that was not accepted
}

func newPub(env *command.Env) *cobra.Command {
	p := &pub{client: client{Env: env}}
	cmd := &cobra.Command{
		Use:   "pub ADDRESS [BODY]",
		Short: "Publish messages",
		Long: `Publish BODY once or --count times, or publish a file, or each line of standard input.

The command waits for every outcome. "Accepted" means that each queue or durable subscription on ADDRESS has the message on a
quorum of disks. Exits with 3 if a message was refused or its outcome is unknown.

With --producer, duplicates are discarded within the address's deduplication window (by default 10 minutes and 100,000
messages). The command then resends after a lost connection, and you can safely rerun it at any node. Beyond the window, it
tells you which --from to rerun with. Message IDs derive from each message's number and content, so use another producer
name to publish the same messages again.`,
		Example: `  posthouse pub orders 'order 4711'
  posthouse pub orders --count 100000 --size 1KiB --window 1000
  tail -f app.log | posthouse pub logs --lines
  posthouse pub orders --file order.json --property type=new --subject order
  posthouse pub reminders 'call back' --delay 2h
  posthouse pub orders --lines --producer import-7 < orders.txt   # safe to rerun
  posthouse pub orders 'order 4711' --trace frames`,
		Args: cobra.RangeArgs(1, 2),
		RunE: func(cmd *cobra.Command, args []string) error { return p.run(cmd, args) },
	}
	f := cmd.Flags()
	f.IntVarP(&p.count, "count", "n", 1, "number of times to publish the message")
	f.StringVar(&p.size, "size", "", "publish random bytes of this size, such as 128B or 1KiB")
	f.StringVarP(&p.file, "file", "f", "", "publish the content of this file; - reads standard input")
	f.BoolVar(&p.lines, "lines", false, "publish each line of standard input as a message")
	f.IntVarP(&p.window, "window", "w", 100, "maximum number of unsettled messages")
	f.BoolVar(&p.durable, "durable", true, "set the header's durable flag")
	f.Var((*command.Duration)(&p.ttl), "ttl", "time to live of a stored message, such as 30s or 7d")
	f.Var((*command.Duration)(&p.delay), "delay", "time before the message may be delivered, such as 30s or 12h")
	f.StringVar(&p.subject, "subject", "", "message subject")
	f.StringVar(&p.groupID, "group-id", "", "message group; the messages of a group go to one consumer, in order")
	f.StringVar(&p.producer, "producer", "", "producer name, which enables deduplication")
	f.IntVar(&p.from, "from", 1, "with --producer, the number of the first message to publish")
	p.frames.addFlags(f)
	f.StringArrayVarP(&p.properties, "property", "p", nil, "application property as KEY=VALUE (repeatable)")
	return cmd
}

func (p *pub) run(cmd *cobra.Command, args []string) error {
	next, total, err := p.source(args, terminal.Stdin(cmd))
	if err != nil {
		return err
	}
	if p.ttl != 0 && (p.ttl < time.Millisecond || p.ttl.Milliseconds() > math.MaxUint32) {
		return exit.Usagef("--ttl: must be between 1ms and 49d, the range of the AMQP header; got %s", (*command.Duration)(&p.ttl))
	}
	if p.delay != 0 && p.delay < time.Millisecond {
		return exit.Usagef("--delay: must be at least 1ms; got %s", (*command.Duration)(&p.delay))
	}
	if p.ttl != 0 && p.ttl <= p.delay {
		return exit.Usagef("--ttl: the message would expire before its --delay of %s ends", (*command.Duration)(&p.delay))
	}
	if err := command.AtLeast("window", p.window, 1); err != nil {
		return err
	}
	if cmd.Flags().Changed("producer") {
		if next, err = p.withMessageIDs(next); err != nil {
			return err
		}
	} else if cmd.Flags().Changed("from") {
		return exit.Usagef("--from requires --producer")
	}
	if err := p.frames.start(cmd.ErrOrStderr(), p.Out.Format); err != nil {
		return err
	}
	if err := p.SelectTarget(cmd, target.AMQP); err != nil {
		return err
	}
	bar := terminal.Progress(cmd.ErrOrStderr(), total, "publishing")
	p.dedup.warn = func(text string) { fmt.Fprintln(cmd.ErrOrStderr(), text) }
	q := &queue{next: next}
	result, err := p.publishAll(cmd.Context(), args[0], q, bar)
	if err != nil {
		return err
	}
	if err := p.print(args[0], result, p.dedup.advice(q, result)); err != nil {
		return err
	}
	if cmd.Context().Err() != nil && !p.lines {
		return errors.New("interrupted before all messages were published")
	}
	return nil
}

// attach connects and attaches a sender to address.
func (p *pub) attach(ctx context.Context, address string) (*goamqp.Conn, *amqpclient.Publisher, error) {
	attachCtx, cancel := context.WithTimeout(ctx, p.Timeout)
	defer cancel()
	conn, err := p.dial(attachCtx, "")
	if err != nil {
		return nil, nil, err
	}
	var publisher *amqpclient.Publisher
	if p.producer != "" {
		publisher, err = amqpclient.NewProducer(attachCtx, conn, address, p.producer, p.window)
	} else {
		publisher, err = amqpclient.NewPublisher(attachCtx, conn, address, p.window)
	}
	if err != nil {
		conn.Close()
		return nil, nil, err
	}
	p.dedup.window = publisher.DedupWindow()
	return conn, publisher, nil
}

// interruptGrace is how long pub waits for outstanding outcomes after an interrupt.
const interruptGrace = 2 * time.Second

// publish sends the queue until it is empty or ctx is canceled, and waits for the outcomes. Messages without an outcome
// go back into the queue.
func (p *pub) publish(ctx context.Context, publisher *amqpclient.Publisher, q *queue, bar *progressbar.ProgressBar) (*pubResult, error) {
	// The publisher's goroutine owns r and unknown until the flush returns.
	r := &pubResult{}
	var unknown []*goamqp.Message // in order
	onOutcome := func(m *goamqp.Message, o amqpclient.Outcome, err error) {
		switch o {
		case amqpclient.Accepted:
			r.Accepted++
		case amqpclient.Refused:
			r.Refused++
		default:
			unknown = append(unknown, m)
		}
		if err != nil && r.Error == "" {
			r.Error = exit.Text(err)
		}
		bar.Add(1)
	}
	start := time.Now()
	var sendErr error
	var last *goamqp.Message // the message whose send failed
	for {
		m, err := q.front()
		if errors.Is(err, io.EOF) || ctx.Err() != nil {
			break // still wait for the outcomes of sent messages
		}
		if err != nil {
			return nil, err
		}
		sendCtx, cancel := context.WithTimeout(ctx, p.Timeout)
		sendErr = publisher.Publish(sendCtx, m, func(o amqpclient.Outcome, err error) { onOutcome(m, o, err) })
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
		case <-time.After(interruptGrace):
			return nil, errors.New("interrupted; some sent messages have no outcome")
		}
	}
	r.Seconds = time.Since(start).Seconds()
	if sendErr != nil {
		if e, ok := errors.AsType[*goamqp.Error](sendErr); ok && e.Condition == goamqp.ErrCondTransferLimitExceeded {
			if len(q.resend) == 0 {
				r.Unsent++
			}
			problem := fmt.Sprintf("the node gave no credit for %v", p.Timeout)
			if ctx.Err() != nil {
				problem = "interrupted while waiting for credit"
			}
			sendErr = fmt.Errorf("%s: the address has no consumer, or the node lacks disk, memory or a quorum", problem)
		} else {
			q.pop()
			unknown = append(unknown, last)
		}
		r.Error = cmp.Or(r.Error, exit.Text(sendErr))
	}
	q.resend = append(unknown, q.resend...)
	r.Unknown = int64(len(q.resend))
	return r, nil
}

func (p *pub) print(address string, r *pubResult, advice string) error {
	rate := ""
	if n := r.Accepted + r.Refused + r.Unknown; n > 1 && r.Seconds > 0 {
		rate = fmt.Sprintf(" in %s (%s/s)", human.Age(time.Duration(r.Seconds*float64(time.Second))),
			human.Count(int64(float64(n)/r.Seconds)))
	}
	unsent := ""
	if r.Unsent > 0 {
		unsent = ", the remainder not sent"
	}
	err := p.Out.Printf(r, "%s: %s accepted, %s refused, %s unknown%s%s\n", address, human.Count(r.Accepted), human.Count(r.Refused),
		human.Count(r.Unknown), unsent, rate)
	if err == nil && r.Refused+r.Unknown+r.Unsent > 0 {
		return exit.With(exit.Unsent, fmt.Errorf("not all messages were accepted: %s%s", r.Error, advice))
	}
	return err
}

// source returns a function that yields the messages and then io.EOF, and their number, or -1 if it is unknown.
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
		return nil, 0, exit.Usagef("pass exactly one of BODY, --size, --file and --lines")
	}
	if p.lines {
		return p.lineSource(template, stdin), -1, nil
	}
	body, err := p.body(args, stdin)
	if err != nil {
		return nil, 0, err
	}
	if p.count < 1 {
		return nil, 0, exit.Usagef("--count: must be at least 1, got %d", p.count)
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
			return nil, exit.Usagef("--size: %w", err)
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

// template returns a function that builds a message from a body and the flags.
func (p *pub) template() (func([]byte) *goamqp.Message, error) {
	properties := map[string]any{}
	for _, text := range p.properties {
		key, value, ok := strings.Cut(text, "=")
		if !ok || key == "" {
			return nil, exit.Usagef("--property: %q is not KEY=VALUE", text)
		}
		properties[key] = value
	}
	return func(body []byte) *goamqp.Message {
		m := goamqp.NewMessage(body)
		m.Header = &goamqp.MessageHeader{Durable: p.durable, TTL: p.ttl, Priority: 4}
		if p.delay != 0 {
			m.Annotations = goamqp.Annotations{"x-opt-delivery-delay": p.delay.Milliseconds()}
		}
		if p.subject != "" {
			m.Properties = &goamqp.MessageProperties{Subject: &p.subject}
		}
		if p.groupID != "" {
			m.Properties = cmp.Or(m.Properties, new(goamqp.MessageProperties))
			m.Properties.GroupID = &p.groupID
		}
		if len(properties) > 0 {
			m.ApplicationProperties = properties
		}
		return m
	}, nil
}
