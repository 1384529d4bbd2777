package messaging

// pub --import publishes the output of "subscription export", in order, and stops at the first failure.
//
// An import is not deduplicated. The messages keep their IDs, and different messages of a backlog can have the same ID. A node
// that deduplicates would accept the second of them without storing it.

import (
	"bufio"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/command"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/exit"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/human"
	"github.com/posthouse/posthouse/waypoint/admin"
	"github.com/posthouse/posthouse/waypoint/client"
)

func (p *pub) isImport() bool { return p.importFile != "" }

// importsFromPipe reports whether a second run may get another input, so that its lines have other numbers.
func (p *pub) importsFromPipe() bool {
	info, err := os.Stat(p.importFile) // opening the file reports an error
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
		// A second export starts at another message if some have been consumed or have expired meanwhile.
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
		return client.Message{Verbatim: exported.Encoded}, nil
	}, nil
}

// requireReceiver returns an error unless something is known to store or receive the messages to address. A topic without
// subscribers accepts and discards every message, and the user may delete the originals after the import. The publisher of
// containerID must be attached already.
func (p *pub) requireReceiver(ctx context.Context, address, containerID string) error {
	if strings.HasPrefix(address, "/queues/") {
		return nil // the node attaches a publisher to this spelling only if the address is a queue
	}
	const unchecked = "nothing was imported: cannot check that %q has a queue or a subscriber, because %v; " +
		"if it is a queue, write it as /queues/NAME, and otherwise pass both --url and --api, and log in as a monitor"
	var api *admin.Client
	if target := p.Server.AdminBeside(p.Target); target != nil {
		api = openAsMonitor(ctx, target, p.Timeout)
	}
	if api == nil {
		return fmt.Errorf(unchecked, address, "the admin API is unreachable or the user is not a monitor")
	}
	found, err := api.Address(ctx, admin.AddressRef{Address: address})
	isOwn := func(l admin.Link) bool { return l.ContainerID == containerID }
	switch {
	case err != nil:
		return fmt.Errorf(unchecked, address, err)
	case !found.Truncated && !slices.ContainsFunc(found.PublisherLinks, isOwn):
		// The API belongs to another cluster, such as the source of the export, or does not know this spelling of the address.
		return fmt.Errorf(unchecked, address, "the admin API at "+api.URL+" does not list this publisher under that name")
	case found.Subscriptions+found.Subscribers > 0:
		return nil
	case found.ClusterError != "":
		return fmt.Errorf(unchecked, address, found.ClusterError)
	}
	// A queue that the policy declares exists only from its first use on.
	if policy, err := api.Explain(ctx, admin.ExplainRequest{Address: address}); err == nil && policy.QueueLimits != nil {
		return nil
	}
	return fmt.Errorf("nothing was imported: %q has no queue, subscription or subscriber, so its messages would be discarded; "+
		"check the spelling with `posthouse address ls`, or run `posthouse queue create %s`", address, address)
}

// explainStop adds the line number to the error of an import that has failed, and returns advice on how to continue.
// inputErr is the reason why the next line was not published, or nil.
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
