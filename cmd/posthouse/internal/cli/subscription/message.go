package subscription

import (
	"encoding/base64"
	"fmt"
	"io"
	"strings"

	"github.com/spf13/cobra"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/command"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/exit"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/output"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/config"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/human"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/stored"
)

func newMessage(env *command.Env, sel *selection) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "message NAME SEQ",
		Short: "Show or save one whole message without consuming it",
		Long: `Show one message of a subscription or queue, with all its properties and its whole body. JSON is indented, and a binary body
is shown as a hex dump. Deliveries are not affected. To find a message's sequence number (SEQ), use "peek" or "why".

--body writes only the body. Bytes and strings are written unchanged, and an AMQP map or list is written as JSON.`,
		Example: `  posthouse subscription message billing 4711
  posthouse subscription message billing 4711 --body > invoice.pdf
  posthouse subscription message billing 4711 --encoded > 4711.amqp`,
		Args: cobra.ExactArgs(2),
	}
	body := cmd.Flags().Bool("body", false, "write only the body, for a file or a pipe")
	encoded := cmd.Flags().Bool("encoded", false, "write the message in its AMQP encoding, for a file or a pipe")
	dropped := cmd.Flags().Bool("dropped", false, droppedUsage)
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		seq, err := parseSeq(args[1])
		out := cmd.OutOrStdout()
		switch raw := *body || *encoded; {
		case err != nil:
			return err
		case *body && *encoded, raw && env.Out.Format == "json":
			return exit.Usagef("pass only one of --body, --encoded and --output json")
		case raw && output.Terminal(out) != nil:
			return exit.Usagef("--body and --encoded write bytes that could control the terminal; redirect them to a file or a pipe")
		}
		m, err := stored.Open(cmd.Context(), env.Admin, sel.ref(args[0]), seq, *dropped)
		switch {
		case err != nil:
		case *body:
			_, err = stored.Decode(out, m, stored.NoLimit)
		case *encoded:
			_, err = io.Copy(out, m)
		default:
			err = printMessage(env.Out, m)
		}
		return err
	}
	return cmd
}

// wholeMessage is the JSON output of subscription message.
type wholeMessage struct {
	stored.Info
	Fields       []stored.Field `json:"fields,omitempty"`
	Body         string         `json:"body"`
	BodyEncoding string         `json:"bodyEncoding,omitempty"` // "base64" unless the body is text
}

func printMessage(out output.Printer, m *stored.Reader) error {
	view, err := stored.ReadView(m, stored.NoLimit)
	if err != nil {
		return fmt.Errorf("read message %d: %w", m.Seq, err)
	}
	whole := wholeMessage{Info: m.Info, Fields: view.Fields, Body: string(view.Body)}
	if !stored.IsText(view.Body) {
		whole.Body = base64.StdEncoding.EncodeToString(view.Body)
		whole.BodyEncoding = "base64"
	}
	return output.Print(out, whole, func(w io.Writer, _ wholeMessage) {
		fmt.Fprintf(w, "message %d, %s, stored %s%s\n", m.Seq, config.FormatSize(int64(m.Size)), timeText(&m.Stored), dropInfoText(m.DropInfo))
		if m.Address != "" {
			fmt.Fprintf(w, "published to %s\n", human.Escape(m.Address))
		}
		section := ""
		for _, f := range view.Fields {
			if f.Section != section {
				section = f.Section
				fmt.Fprintln(w, section)
			}
			fmt.Fprintf(w, "  %s: %s\n", human.Escape(f.Name), human.Escape(f.Value))
		}
		fmt.Fprintf(w, "\n%s\n", strings.TrimSuffix(stored.Format(view.Body), "\n"))
	})
}
