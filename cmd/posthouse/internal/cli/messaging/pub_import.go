package messaging

// pub --import publishes the output of "subscription export", in order, and stops at the first failure.
//
// An import is not deduplicated, because the messages keep their IDs and different messages of a backlog can have the same ID.
// With deduplication, the node would accept the second such message without storing it.

import (
	"cmp"
	jsonv2 "encoding/json/v2"
	"errors"
	"fmt"
	"io"
	"math"
	"os"
	"time"

	"github.com/spf13/cobra"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/command"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/exit"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/human"
	"github.com/posthouse/posthouse/waypoint/client"
)

func (p *pub) isImport() bool { return p.importFile != "" }

// importsFromPipe reports whether the input is standard input or a pipe. Such an import cannot be continued at a line number
// (--from), because a second run may read different input.
func (p *pub) importsFromPipe() bool {
	info, err := os.Stat(p.importFile) // run reports any error when it opens the file
	return p.importFile == "-" || (err == nil && !info.Mode().IsRegular())
}

// checkImportFlags refuses the flags that an import would ignore.
func (p *pub) checkImportFlags(cmd *cobra.Command) error {
	if !p.isImport() {
		return nil
	}
	if cmd.Flags().Changed("producer") {
		return exit.Usagef("--import cannot be used with --producer, which would discard messages that repeat an ID; " +
			"to continue an import, use --from")
	}
	if p.importsFromPipe() && cmd.Flags().Changed("from") {
		// Line numbers are not stable in a pipe: a repeated export starts at a different message if messages have been consumed
		// or have expired in the meantime.
		return exit.Usagef("--from cannot be used when the import reads a pipe, because it could skip messages that were never imported; " +
			"continue the export with --at instead, or import a file")
	}
	for _, name := range append([]string{"count"}, messageFlags...) {
		if cmd.Flags().Changed(name) {
			return exit.Usagef("--import cannot be used with --%s, because it publishes the exported messages unchanged", name)
		}
	}
	return command.AtLeast("from", p.from, 1)
}

// importer is the state of an import.
type importer struct {
	to       *destination
	lines    *lineReader
	imported []importedLine // one for each message that has been passed to the pipeline
	expired  int            // the number of messages that were left out
}

type importedLine struct {
	number   int
	sequence uint64
}

// importSource skips the lines before --from, and returns a function that yields the message of each further line.
func (p *pub) importSource(input io.Reader) (func() (client.Message, error), error) {
	in := &p.importer
	in.lines = newLineReader(input)
	for skipped := range p.from - 1 {
		if err := in.lines.next(math.MaxInt64); errors.Is(err, io.EOF) {
			return nil, exit.Usagef("--from: %d is past the end of the input, which has %s", p.from, human.Plural(skipped, "line"))
		} else if err != nil {
			return nil, err
		}
	}
	// A line has the message in base64, and again as text, where an escape takes six bytes.
	return func() (client.Message, error) { return in.next(8*p.maxBytes + 1<<20) }, nil
}

// next returns the next message that has not expired.
func (in *importer) next(maxLineBytes int64) (client.Message, error) {
	for {
		if err := in.lines.next(maxLineBytes); err != nil {
			return client.Message{}, err
		}
		var line exportedLine
		switch err := jsonv2.UnmarshalRead(in.lines, &line); {
		case in.lines.isBlank && errors.Is(err, io.ErrUnexpectedEOF):
			continue
		case err != nil:
			return client.Message{}, fmt.Errorf("not a line of `posthouse subscription export`: %.300s", err)
		case len(line.Encoded) == 0:
			return client.Message{}, errors.New("the field \"encoded\" is missing; use the output of `posthouse subscription export`")
		}
		encoded, err := line.message(in.to, time.Now())
		if errors.Is(err, errExpired) {
			in.expired++
			continue
		}
		if err = cmp.Or(err, line.checkUnedited()); err != nil {
			return client.Message{}, err
		}
		in.imported = append(in.imported, importedLine{in.lines.number, line.Sequence})
		return client.Message{Verbatim: encoded}, nil
	}
}

// checkExpiry returns an error if the import has left out expired messages.
func (p *pub) checkExpiry() error {
	if p.importer.expired == 0 {
		return nil
	}
	return fmt.Errorf("keep the originals: the TTL or absolute-expiry-time of %s has passed, so they were not imported; "+
		`to restart a TTL, remove the field "expires"`, human.Plural(p.importer.expired, "message"))
}

// explainStop adds the line number to the error of a failed import, and returns advice on how to continue. inputErr is set if the
// import stopped at unreadable input or an interrupt.
func (p *pub) explainStop(r *pubResult, inputErr error) string {
	if r.Error == "" && inputErr == nil {
		return ""
	}
	if r.Error == "" {
		// Every message so far was accepted, so the next line is the first failure.
		r.Error = inputErr.Error()
		r.acceptedPrefix = int(r.Accepted)
		r.Unsent++
	}
	in := &p.importer
	line := in.lines.number
	if r.acceptedPrefix < len(in.imported) {
		line = in.imported[r.acceptedPrefix].number
	} else if in.lines.failed {
		line++ // the input was interrupted or failed between two lines
	}
	r.Error = fmt.Sprintf("line %d: %s", line, r.Error)
	advice := fmt.Sprintf("\nImported %s before that line.", human.Plural(r.acceptedPrefix, "message"))
	switch {
	case !p.importsFromPipe():
		advice += fmt.Sprintf(" To continue, rerun with --from %d, or --from %d to skip the line.", line, line+1)
	case r.acceptedPrefix > 0:
		advice += fmt.Sprintf(" To continue, repeat the export with --at %d, and import its output.", in.imported[r.acceptedPrefix-1].sequence+1)
	}
	if mayBeStored := int(r.Accepted+r.Unknown) - r.acceptedPrefix; mayBeStored > 0 {
		advice += fmt.Sprintf(" Up to %s from that line on may already be stored, and would then be stored twice.",
			human.Plural(mayBeStored, "message"))
	}
	return advice
}
