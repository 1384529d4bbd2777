package messaging

// pub --import publishes the output of "subscription export", in order, and stops at the first failure.
//
// An import is not deduplicated, because the messages keep their IDs and different messages of a backlog can have the same ID.
// With deduplication, the node would accept the second such message without storing it.

import (
	"bufio"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"time"

	"github.com/spf13/cobra"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/command"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/exit"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/human"
	"github.com/posthouse/posthouse/router/amqp"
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

// importSource skips the lines before --from, and returns a function that yields the message of each further line.
func (p *pub) importSource(input io.Reader) (func() (client.Message, error), error) {
	lines := bufio.NewReader(input)
	for skipped := range p.from - 1 {
		if _, err := readLine(lines); errors.Is(err, io.EOF) {
			return nil, exit.Usagef("--from: %d is past the end of the input, which has %s", p.from, human.Plural(skipped, "line"))
		} else if err != nil {
			return nil, err
		}
	}
	return func() (client.Message, error) {
		line, err := readLine(lines)
		if err != nil {
			return client.Message{}, err
		}
		var exported struct {
			Sequence uint64
			Encoded  []byte
		}
		if err := json.Unmarshal(line, &exported); err != nil {
			return client.Message{}, fmt.Errorf("not a line of `posthouse subscription export`: %w", err)
		}
		if len(exported.Encoded) == 0 {
			return client.Message{}, errors.New("the field \"encoded\" is missing; use the output of `posthouse subscription export`")
		}
		p.imported = append(p.imported, exported.Sequence)
		if hasExpired(exported.Encoded) {
			p.expired++
		}
		return client.Message{Verbatim: exported.Encoded}, nil
	}, nil
}

// hasExpired reports whether the absolute-expiry-time of an encoded message has passed.
func hasExpired(encoded []byte) bool {
	var sections amqp.Sections
	if _, err := sections.ScanHead(encoded); err != nil {
		return false // the node rejects a malformed message, and gives the reason
	}
	expiry := sections.ExpiryTime()
	return expiry != 0 && expiry <= time.Now().UnixMilli()
}

// checkExpiry returns an error if the import has read expired messages. The backlogs' drop counters would show this loss too
// late, because a backlog first stores an expired message, and drops it a little later.
func (p *pub) checkExpiry() error {
	if p.expired == 0 {
		return nil
	}
	return fmt.Errorf("keep the originals: the absolute-expiry-time of %s has passed, so they will not be delivered; "+
		"they are dropped, unless the destination has dead-letter-expired: true", human.Plural(p.expired, "message"))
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
	line := p.from + r.acceptedPrefix
	r.Error = fmt.Sprintf("line %d: %s", line, r.Error)
	advice := fmt.Sprintf("\nImported %s before that line.", human.Plural(r.acceptedPrefix, "message"))
	switch {
	case !p.importsFromPipe():
		advice += fmt.Sprintf(" To continue, rerun with --from %d, or --from %d to skip the line.", line, line+1)
	case r.acceptedPrefix > 0:
		advice += fmt.Sprintf(" To continue, repeat the export with --at %d, and import its output.", p.imported[r.acceptedPrefix-1]+1)
	}
	if mayBeStored := int(r.Accepted+r.Unknown) - r.acceptedPrefix; mayBeStored > 0 {
		advice += fmt.Sprintf(" Up to %s from that line on may already be stored, and would then be stored twice.",
			human.Plural(mayBeStored, "message"))
	}
	return advice
}
