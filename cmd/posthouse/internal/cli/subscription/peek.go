package subscription

import (
	"fmt"
	"io"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/command"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/output"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/config"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/human"
	"github.com/posthouse/posthouse/waypoint/admin"
)

func newPeek(env *command.Env, sel *selection) *cobra.Command {
	p := &peek{env: env, noun: "messages", heading: messageHeading}
	cmd := &cobra.Command{
		Use:   "peek NAME",
		Short: "List or search the messages in a backlog without consuming them",
		Long: `Show the oldest messages in a backlog, the messages from a given sequence number on, or the messages that match a
selector. For each message, the command shows the sequence number, the time when it was stored, the size, the state, the
number of failed deliveries and the start of the content. Deliveries are not affected.

To see a whole message, use "posthouse subscription message".`,
		Example: `  posthouse subscription peek billing
  posthouse subscription peek billing --selector "customer = 'acme'"
  posthouse subscription peek billing --message-id order-7
  posthouse subscription peek billing --dropped --since 2h
  posthouse subscription peek billing --at 4711 --count 1 --output json`,
		Args: cobra.ExactArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			if err := p.check(cmd); err != nil {
				return err
			}
			return p.run(cmd, sel.ref(args[0]))
		},
	}
	p.addFlags(cmd, defaultPeekCount)
	cmd.Flags().BoolVar(&p.dropped, "dropped", false, droppedUsage)
	addDropFilter(cmd, &p.filter)
	return cmd
}

// peek lists the messages of a backlog. In text output, each message has a heading line followed by its content.
type peek struct {
	search
	noun    string // "messages" or "dead letters"
	heading func(admin.Message) string
}

const defaultPeekCount = 10

func (p *peek) run(cmd *cobra.Command, ref admin.SubscriptionRef) error {
	found, err := p.read(cmd, ref)
	if err != nil {
		return err
	}
	source, flag := "backlog", ""
	if p.dropped {
		source, flag = "recoverable drops", " --dropped"
	}
	return output.Print(p.env.Out, found.Messages, func(w io.Writer, all []admin.Message) {
		if len(all) == 0 {
			fmt.Fprintf(w, "no %s found in %s\n", p.noun, human.Escape(ref.Name))
		}
		truncated := false
		for _, m := range all {
			fmt.Fprintf(w, "%s\n    %s\n", p.heading(m), human.Escape(m.Text))
			truncated = truncated || strings.Contains(m.Text, truncationMark)
		}
		switch searched := human.Plural(found.Searched, "message"); {
		case !p.isFiltered() && found.Next != 0:
			fmt.Fprintf(w, "there are more; continue with --at %d\n", found.Next)
		case !p.isFiltered():
		case found.Next == 0:
			fmt.Fprintf(w, "searched %s, to the end of the %s\n", searched, source)
		default:
			fmt.Fprintf(w, "searched %s; continue with --at %d\n", searched, found.Next)
		}
		if truncated {
			fmt.Fprintf(w, "`%s SEQ%s` shows a whole message\n", followUpCommand("message", ref), flag)
		}
	})
}

// truncationMark marks where a long value has been cut off in admin.Message.Text.
const truncationMark = "...("

func messageHeading(m admin.Message) string {
	line := fmt.Sprintf("%d  %s  %s", m.Seq, m.Stored.Local().Format(time.DateTime), config.FormatSize(int64(m.Size)))
	if m.Dropped == nil {
		line += "  " + strings.ReplaceAll(m.State, "-", " ")
		if m.Since != nil {
			line += " for " + output.Ago(*m.Since)
		}
	}
	line += dropInfoText(m.DropInfo)
	if m.Address != "" {
		line += "  to " + human.Escape(m.Address)
	}
	if m.Failures > 0 {
		line += "  failed " + human.Plural(m.Failures, "time")
	}
	if m.Expires != nil {
		line += "  expires " + m.Expires.Local().Format(time.DateTime)
	}
	return line
}
