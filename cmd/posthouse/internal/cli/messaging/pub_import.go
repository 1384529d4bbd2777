package messaging

// pub --import publishes the output of "subscription export", in order, and stops at the first failure.
//
// The messages keep their IDs, which the node also uses to recognize a resend. But different messages of a backlog can have
// the same ID, and the node would accept the second without storing it. So the import is divided into segments without a
// repeated ID, and each segment has its own producer name. The segments depend only on the input, so a rerun repeats them.

import (
	"bufio"
	"context"
	"crypto/rand"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"

	"github.com/cespare/xxhash/v2"
	"github.com/spf13/cobra"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/command"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/exit"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/output"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/human"
	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/waypoint/client"
)

func (p *pub) runImport(cmd *cobra.Command, args []string) error {
	if err := p.checkImportFlags(cmd, args); err != nil {
		return err
	}
	input := output.Stdin(cmd)
	if p.importFile != "-" {
		file, err := os.Open(p.importFile)
		if err != nil {
			return err
		}
		defer file.Close()
		input = file
	}
	if p.producer == "" {
		p.producer = "import-" + rand.Text()[:12]
	}
	c, err := p.connect(cmd, p.producer, true)
	if err != nil {
		return err
	}
	defer c.Close()

	export := &exportReader{lines: bufio.NewReader(input), from: p.from, ids: map[uint64]bool{}}
	pipe := &pipeline{window: p.window, bar: output.Progress(cmd.ErrOrStderr(), -1, "importing"), stopsAtFailure: true}
	err = p.publishSegments(cmd.Context(), c, args[0], export, pipe)
	pipe.bar.Finish()
	if sentNothing := pipe.result == (pubResult{}); err != nil && sentNothing {
		return fmt.Errorf("cannot start the import at line %d: %w", p.from, err)
	}
	if err != nil && pipe.result.Error == "" {
		// Every message so far was accepted, so the error concerns the next line.
		pipe.result.Error = err.Error()
		pipe.result.acceptedPrefix = int(pipe.result.Accepted)
		pipe.result.Unsent++
	}
	advice := p.explainStop(&pipe.result)
	warning, checked := p.hints.noReceiver(cmd.Context(), args[0], p.producer)
	err = p.print(args[0], &pipe.result, advice, checked)
	fmt.Fprint(p.stderr, warning)
	return err
}

func (p *pub) checkImportFlags(cmd *cobra.Command, args []string) error {
	if len(args) == 2 {
		return exit.Usagef("--import cannot be used with BODY, because the export has the messages")
	}
	for _, name := range append([]string{"count", "size", "file", "lines"}, messageFlags...) {
		if cmd.Flags().Changed(name) {
			return exit.Usagef("--import cannot be used with --%s, because it publishes the exported messages unchanged", name)
		}
	}
	if err := command.AtLeast("from", p.from, 1); err != nil {
		return err
	}
	return command.AtLeast("window", p.window, 1)
}

// publishSegments publishes the export until it ends or a message fails. An error means that the next line was not sent.
func (p *pub) publishSegments(ctx context.Context, c *client.Client, address string, export *exportReader, pipe *pipeline) error {
	// The reader stays one message ahead, because only the next message shows whether a segment has ended.
	next, readErr := export.read()
	for readErr == nil && !pipe.stopped && ctx.Err() == nil {
		segment := export.segment
		options := &client.PublisherOptions{Window: p.window, Producer: fmt.Sprintf("%s/%d", p.producer, segment)}
		publisher, err := c.NewPublisher(ctx, address, options)
		if err != nil {
			return explainAttach(err)
		}
		pipe.publisher = publisher
		_, _ = pipe.run(ctx, func() (client.Message, error) { // run returns only the errors of this function
			if readErr != nil || export.segment != segment {
				return client.Message{}, io.EOF
			}
			m := next
			next, readErr = export.read()
			return m, nil
		})
		publisher.Abort() // every message has its outcome
	}
	if ctx.Err() != nil {
		return errors.New("interrupted")
	}
	if errors.Is(readErr, io.EOF) {
		return nil
	}
	return readErr
}

// explainStop adds the line number to the error of an import that has failed, and returns advice on how to continue.
func (p *pub) explainStop(r *pubResult) string {
	if r.Error == "" {
		return ""
	}
	line := p.from + r.acceptedPrefix
	r.Error = fmt.Sprintf("line %d: %s", line, r.Error)
	advice := fmt.Sprintf("\nImported %s before that line. To continue, rerun with --producer %s --from %d, or --from %d to skip the line.",
		human.Plural(r.acceptedPrefix, "message"), p.producer, line, line+1)
	if mayBeStored := int(r.Accepted+r.Unknown) - r.acceptedPrefix; mayBeStored > 0 {
		advice += fmt.Sprintf(" Do so within the deduplication window, because up to %s from that line on may already be stored.",
			human.Plural(mayBeStored, "message"))
	}
	return advice
}

// exportReader reads the lines of an export, and divides them into segments.
type exportReader struct {
	lines *bufio.Reader
	from  int // the number of the first line to return

	line    int             // the number of the last line read, from 1
	segment int             // of that line
	ids     map[uint64]bool // hashes of the segment's message IDs; a collision only starts a segment early
}

// read returns the next message, or io.EOF.
func (r *exportReader) read() (client.Message, error) {
	for {
		text, err := r.lines.ReadBytes('\n')
		switch {
		case errors.Is(err, io.EOF) && len(text) > 0:
			// The last line has no newline.
		case errors.Is(err, io.EOF) && r.line+1 < r.from:
			return client.Message{}, fmt.Errorf("--from is past the end of the input, which has %s", human.Plural(r.line, "line"))
		case err != nil:
			return client.Message{}, err
		}
		r.line++
		// The lines before r.from are parsed too, because their IDs decide where the segments begin.
		m, err := r.parse(text)
		if r.line >= r.from {
			return m, err
		}
	}
}

// parse returns the message of the current line, and starts a new segment if its ID is a repeat.
func (r *exportReader) parse(text []byte) (client.Message, error) {
	var exported struct{ Encoded []byte }
	if err := json.Unmarshal(text, &exported); err != nil {
		return client.Message{}, fmt.Errorf("not a line of `posthouse subscription export`: %w", err)
	}
	if len(exported.Encoded) == 0 {
		return client.Message{}, errors.New("the field \"encoded\" is missing; use the output of `posthouse subscription export`")
	}
	var sections amqp.Sections
	scanErr := sections.Scan(exported.Encoded)
	properties, err := sections.Properties()
	if err = errors.Join(scanErr, err); err != nil {
		return client.Message{}, fmt.Errorf("the field \"encoded\" is not an AMQP message: %w", err)
	}

	m := client.Message{Verbatim: exported.Encoded}
	id := properties.MessageID
	if id == nil {
		m.ID = fmt.Sprintf("%d-%x", r.line, xxhash.Sum64(exported.Encoded)) // the same in a rerun
		id = m.ID
	}
	hash := xxhash.Sum64String(fmt.Sprint(id))
	if r.ids[hash] {
		r.segment++
		r.ids = map[uint64]bool{}
	}
	r.ids[hash] = true
	return m, nil
}
