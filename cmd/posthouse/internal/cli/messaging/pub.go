package messaging

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"io"
	"math"
	"os"
	"strings"
	"sync"
	"time"

	goamqp "github.com/Azure/go-amqp"
	"github.com/spf13/cobra"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/command"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/exit"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/output"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/config"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/human"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/client"
)

type pub struct {
	connector
	count      int
	size       string
	file       string
	lines      bool
	importFile string
	window     int
	topic      bool
	durable    bool
	priority   int
	ttl        time.Duration
	delay      time.Duration
	subject    string
	groupID    string
	properties []string
	producer   string
	from       int

	maxBytes int64        // the largest message that the node accepts; set before the first message is read
	dedup    dedupTracker // used with --producer
	importer importer     // used with --import
}

// messageFlags are the flags that set parts of a message.
var messageFlags = []string{"property", "subject", "ttl", "delay", "priority", "group-id", "durable"}

func newPub(env *command.Env) *cobra.Command {
	p := &pub{Env: env}
	cmd := &cobra.Command{
		Use:     "pub ADDRESS [BODY]",
		Aliases: []string{"publish"},
		Short:   "Publish messages",
		Long: `Publish messages to ADDRESS. The command can publish BODY (once, or --count times), a file, each line of standard input, or
an exported backlog. If the input of --lines begins with "{", it is taken for JSON lines, and blank lines are skipped.

The command waits for the outcome of every message. "Accepted" means that each queue or durable subscription on ADDRESS has
stored the message on a quorum of disks. The exit code is 3 if a message was refused or its outcome is unknown.

A message is refused if ADDRESS has no queue, subscription or subscriber, unless the address is known to be a topic, for example
from --topic or the policy. A topic accepts and discards such a message. The command then prints a warning, which needs text
output, the admin API and the role monitor.

If the connected node fails, the command reconnects to another node in --url, and resends the messages that have no outcome
yet. Queues and durable subscriptions store a resent message only once, but other receivers can get a duplicate. The command
gives up if no outcome arrives within --timeout.

--producer makes the command idempotent: you can rerun it at any node without storing duplicates. This works within the
address's deduplication window, by default 10 minutes and 100,000 messages. If an interrupted run has exceeded the window,
the command tells you which --from to pass when you rerun it. With --producer, a message's ID is derived from its number and
content. To publish the same messages again on purpose, use another producer name.

--import reads the output of "subscription export", "queue export" or "sub --output json", and publishes the messages in
order, with their original content and properties, and with the rest of their TTL and delay. A message whose "address" is
not ADDRESS can go only to a queue, and gets that address in the annotation x-opt-original-address.

The import stops at the first line that is invalid, edited or not accepted, and tells you how to continue. Up to --window
later messages may already have been sent by then. An import is not deduplicated, because exported messages can share an ID.
A reconnect can therefore duplicate up to --window messages, and the command warns you when it resends any.

An import also makes these checks:

  - Before it sends anything, the import fails if ADDRESS has no queue, subscription or subscriber.
  - Afterwards, it exits with 3 if the counters of the backlogs show that messages were lost to a limit or a selector.
    If selectors divide the messages among several subscriptions, the counters prove nothing, so the command only warns.
  - It leaves out messages that have expired, and then exits with 3.

The first two checks need the admin API and the role monitor. If you lack either, write ADDRESS as /queues/NAME, which
creates the queue if necessary, and count the imported messages yourself.`,
		Example: `  posthouse pub orders 'order 4711'
  posthouse pub orders --count 100000 --size 1KiB --window 1000
  tail -f app.log | posthouse pub logs --lines --topic
  posthouse pub orders --file order.json --property type=new --subject order
  posthouse pub reminders 'call back' --delay 2h
  posthouse pub temperatures 21.5 --property last_value_key=kitchen
  posthouse pub orders --lines --producer import-7 < orders.txt   # safe to rerun
  posthouse pub jobs --import jobs.jsonl
  posthouse pub orders 'order 4711' --trace frames`,
		Args: cobra.RangeArgs(1, 2),
		RunE: func(cmd *cobra.Command, args []string) error { return p.run(cmd, args) },
	}
	f := cmd.Flags()
	f.IntVarP(&p.count, "count", "n", 1, "number of times to publish the message")
	f.StringVar(&p.size, "size", "", "publish random bytes of this size, such as 128B or 1KiB")
	f.StringVarP(&p.file, "file", "f", "", "publish the content of this file; - reads standard input")
	f.BoolVar(&p.lines, "lines", false, "publish each line of standard input as a message")
	f.StringVar(&p.importFile, "import", "", "publish the messages of this export file; - reads standard input")

	f.StringArrayVarP(&p.properties, "property", "p", nil, "application property as KEY=VALUE (repeatable)")
	f.StringVar(&p.subject, "subject", "", "message subject")
	f.Var((*command.Duration)(&p.ttl), "ttl", "time to live of a stored message, such as 30s or 7d")
	f.Var((*command.Duration)(&p.delay), "delay", "time before the message may be delivered, such as 30s or 12h")
	f.IntVar(&p.priority, "priority", 4, "priority from 0 to 9; where priority-delivery is on, higher priorities are delivered first")
	f.StringVar(&p.groupID, "group-id", "", "message group; the messages of a group go to one consumer, in order")
	f.BoolVar(&p.durable, "durable", true, "set the header's durable flag")
	command.GroupFlags(f, "Message", messageFlags...)

	f.BoolVar(&p.topic, "topic", false, "ADDRESS is a topic, which may discard the messages if it has no subscriber")
	f.StringVar(&p.producer, "producer", "", "producer name for deduplication, which makes it safe to rerun the command")
	f.IntVar(&p.from, "from", 1, "the number of the first message (with --producer) or line (with --import FILE) to publish")
	f.IntVarP(&p.window, "window", "w", 1000, "maximum number of unsettled messages, within 64 MiB")
	p.frames.addFlags(f)
	command.GroupFlags(f, "Sending", "topic", "producer", "from", "window", "trace")
	return cmd
}

func (p *pub) run(cmd *cobra.Command, args []string) error {
	if err := p.checkImportFlags(cmd); err != nil {
		return err
	}
	if p.lines && cmd.Flags().Changed("count") {
		return exit.Usagef("--lines cannot be used with --count, because it publishes each line once")
	}
	input := output.Stdin(cmd)
	if path := cmp.Or(p.importFile, p.file, "-"); path != "-" {
		file, err := os.Open(path)
		if err != nil {
			return err
		}
		defer file.Close()
		input = file
	}
	next, total, err := p.source(args, input)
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
	} else if cmd.Flags().Changed("from") && !p.isImport() {
		return exit.Usagef("--from requires --producer or --import")
	}
	containerID := cmp.Or(p.producer, rand.Text())
	c, err := p.connect(cmd, containerID, true)
	if err != nil {
		return err
	}
	defer c.Close()
	options := &client.PublisherOptions{Topic: p.topic, Window: p.window, NoDeduplication: p.isImport()}
	publisher, err := c.NewPublisher(cmd.Context(), args[0], options)
	if err != nil {
		return explainAttach(err)
	}
	const noLimit = 1 << 40
	p.maxBytes = int64(min(cmp.Or(publisher.MaxMessageSize(), noLimit), noLimit))
	if p.isImport() {
		if p.importer.to, err = p.inspectDestination(cmd.Context(), args[0], containerID); err != nil {
			return err
		}
	}
	if p.producer != "" {
		p.dedup = dedupTracker{window: publisher.DedupWindow(), stderr: p.stderr}
		if p.dedup.window == (client.DedupWindow{}) {
			fmt.Fprintf(p.stderr, "warning: --producer has no effect, because %s is not deduplicated\n", human.Escape(args[0]))
		}
	}
	bar := output.Progress(cmd.ErrOrStderr(), total, "publishing")
	pipe := pipeline{publisher: publisher, window: p.window, bar: bar, stopsAtFailure: p.isImport()}
	result, err := pipe.run(cmd.Context(), next)
	advice := p.dedup.advice(p.from, result)
	if p.isImport() {
		advice = p.explainStop(result, cmp.Or(err, context.Cause(cmd.Context())))
	} else if err != nil {
		return err
	}
	warning, checked := p.hints.noReceiver(cmd.Context(), args[0], containerID)
	err = p.print(args[0], result, advice, checked || p.isImport())
	if p.isImport() {
		// Verify that the accepted messages were stored, even if the import stopped early. A later run that continues the import
		// verifies only its own messages.
		warnings, notStored := p.importer.to.checkStored(cmd.Context(), uint64(result.Accepted))
		fmt.Fprint(p.stderr, warnings)
		if lost := errors.Join(notStored, p.checkExpiry()); lost != nil {
			err = exit.With(exit.Unsent, errors.Join(err, lost))
		}
	}
	if err != nil {
		return err
	}
	fmt.Fprint(p.stderr, warning)
	if cmd.Context().Err() != nil && !p.lines {
		return errors.New("interrupted before all messages were published")
	}
	return nil
}

func (p *pub) print(address string, r *pubResult, advice string, receiversChecked bool) error {
	rate := ""
	if n := r.Accepted + r.Refused + r.Unknown; n > 1 && r.Seconds > 0 {
		rate = fmt.Sprintf(" in %s (%s/s)", human.Age(time.Duration(r.Seconds*float64(time.Second))),
			human.Count(int64(float64(n)/r.Seconds)))
	}
	unsent := ""
	if r.Unsent > 0 {
		unsent = ", the remainder not sent"
	}
	caveat := ""
	if r.Accepted > 0 && !receiversChecked {
		// The command has not checked that the address has a receiver. Add a caveat, because a topic also accepts messages
		// that reach no one.
		caveat = " (on a topic, only for current subscribers, if any)"
	}
	err := p.Out.Printf(r, "%s: %s accepted, %s refused, %s unknown%s%s%s\n", address, human.Count(r.Accepted), human.Count(r.Refused),
		human.Count(r.Unknown), unsent, rate, caveat)
	if err == nil && r.Refused+r.Unknown+r.Unsent > 0 {
		return exit.With(exit.Unsent, fmt.Errorf("not all messages were accepted: %s%s", human.Escape(r.Error), advice))
	}
	return err
}

// source returns a function that yields each message and then io.EOF. It also returns the number of messages, or -1 if unknown.
func (p *pub) source(args []string, input io.Reader) (func() (client.Message, error), int, error) {
	template, err := p.template()
	if err != nil {
		return nil, 0, err
	}
	given := 0
	for _, is := range []bool{len(args) == 2, p.size != "", p.file != "", p.lines, p.isImport()} {
		if is {
			given++
		}
	}
	if given != 1 {
		return nil, 0, exit.Usagef("pass exactly one of BODY, --size, --file, --lines and --import")
	}
	if p.isImport() {
		next, err := p.importSource(input)
		return next, -1, err
	}
	if p.lines {
		lines := newLineReader(input)
		return func() (client.Message, error) {
			body, err := lines.nextBody(p.maxBytes)
			return template(body), err
		}, -1, nil
	}
	size, err := model.ParseSize(cmp.Or(p.size, "0"))
	if err != nil {
		return nil, 0, exit.Usagef("--size: %w", err)
	}
	if p.count < 1 {
		return nil, 0, exit.Usagef("--count: must be at least 1, got %d", p.count)
	}
	body := sync.OnceValues(func() ([]byte, error) { return p.body(args, size, input) })
	left := p.count
	return func() (client.Message, error) {
		if left == 0 {
			return client.Message{}, io.EOF
		}
		left--
		content, err := body()
		return template(content), err
	}, p.count, nil
}

// body returns the body that BODY, --size or --file gives. A file is never decoded, because it may be binary.
func (p *pub) body(args []string, size int64, input io.Reader) ([]byte, error) {
	switch {
	case size > p.maxBytes:
		return nil, tooLarge("--size "+p.size, p.maxBytes)
	case p.size != "":
		body := make([]byte, size)
		rand.Read(body)
		return body, nil
	case p.file == "":
		return []byte(args[1]), nil
	}
	if info, err := os.Stat(p.file); p.file != "-" && err == nil && info.Size() > p.maxBytes {
		return nil, tooLarge("--file "+p.file, p.maxBytes)
	}
	body, err := io.ReadAll(io.LimitReader(input, p.maxBytes+1))
	if int64(len(body)) > p.maxBytes {
		return nil, tooLarge("--file "+p.file, p.maxBytes)
	}
	return body, err
}

// errTooLarge is the error for a message that pub does not even read, because the node would refuse it.
var errTooLarge = errors.New("larger than the node's amqp.max-message-size")

func tooLarge(what string, maxBytes int64) error {
	return fmt.Errorf("%s is %w of %s; publish smaller messages", what, errTooLarge, config.FormatSize(maxBytes))
}

// template returns a function that builds a message from a body and the flags.
func (p *pub) template() (func([]byte) client.Message, error) {
	properties := map[string]any{}
	for _, text := range p.properties {
		key, value, ok := strings.Cut(text, "=")
		if !ok || key == "" {
			return nil, exit.Usagef("--property: %q is not KEY=VALUE", text)
		}
		properties[key] = value
	}
	if p.priority < 0 || p.priority > 9 {
		return nil, exit.Usagef("--priority: must be between 0 and 9; got %d", p.priority)
	}
	base := &goamqp.Message{Header: &goamqp.MessageHeader{Durable: p.durable, Priority: uint8(p.priority)}}
	return func(body []byte) client.Message {
		return client.Message{Body: body, Properties: properties, Subject: p.subject, Group: p.groupID, TTL: p.ttl, Delay: p.delay, Base: base}
	}, nil
}
