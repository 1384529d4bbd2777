package cli

import (
	"context"
	"encoding/hex"
	"encoding/json"
	"fmt"
	"io"
	"strconv"
	"time"

	"github.com/spf13/cobra"

	"github.com/posthouse/posthouse/waypoint/admin"
)

func newConnectionTrace(c *common) *cobra.Command {
	var count, payload int
	var duration time.Duration
	cmd := &cobra.Command{
		Use:   "trace ID",
		Short: "Print the decoded frames of a running connection",
		Long: `Print the frames of a running connection, decoded, until Ctrl-C, --count or --duration, or until the connection is over. Of payloads the
size is told; --payload adds the first bytes. Nothing of SASL is shown. The connection never waits for this: of what goes by too fast,
frames are left out and their number is printed. At any node, for a connection of any node.`,
		Example: `  posthouse connection trace a/17
  posthouse connection trace a/17 --count 100 --payload
  posthouse connection trace a/17 --duration 10s --output json | jq 'select(.performative == "flow") | .fields'`,
		Args: cobra.ExactArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			ref, err := connectionRef(args[0])
			switch {
			case err != nil:
				return err
			case count < 0:
				return usage("--count: %d is not 1 or more (0: without end)", count)
			case payload < 0:
				return usage("--payload: %d is no number of bytes", payload)
			case duration < 0:
				return usage("--duration: %v is not above 0 (0: without end)", duration)
			}
			ctx := cmd.Context()
			if duration > 0 {
				var cancel context.CancelFunc
				ctx, cancel = context.WithTimeout(ctx, duration)
				defer cancel()
			}
			return c.trace(ctx, admin.TraceRequest{ConnectionRef: ref, Payload: payload}, count, cmd.OutOrStdout(), cmd.ErrOrStderr())
		},
	}
	f := cmd.Flags()
	f.IntVarP(&count, "count", "n", 0, "end after this many frames")
	f.DurationVar(&duration, "duration", 0, "end after this time")
	f.IntVar(&payload, "payload", 0, "print this many of the first bytes of payloads (--payload alone: 64)")
	f.Lookup("payload").NoOptDefVal = "64"
	return cmd
}

// trace prints what the node streams, until ctx is done.
func (c *common) trace(ctx context.Context, request admin.TraceRequest, count int, out, notes io.Writer) error {
	stream, err := c.admin.TraceConnection(ctx, request)
	if err != nil {
		return err
	}
	defer stream.Close()
	encoder := json.NewEncoder(out)
	fmt.Fprintln(notes, "-- frames from now on")
	for seen := 0; ; {
		f, err := stream.Next()
		if ctx.Err() != nil {
			return nil // Ctrl-C, or --duration
		}
		if f.Error != "" {
			return err
		}
		if err != nil {
			return fmt.Errorf("the node at %s has ended the trace: %w", c.api, err)
		}
		if c.output == "json" {
			if err := encoder.Encode(f); err != nil {
				return err
			}
		} else if err := printFrame(out, notes, &f); err != nil {
			return err
		}
		if f.Ended != "" {
			return nil
		}
		if f.Performative != "" {
			if seen++; seen == count {
				return nil
			}
		}
	}
}

// printFrame prints a line of a trace for people.
func printFrame(out, notes io.Writer, f *admin.Frame) error {
	if f.Dropped > 0 {
		fmt.Fprintf(notes, "-- %s frames are left out here: more went by than could be told\n", thousands(f.Dropped))
	}
	if f.Ended != "" {
		fmt.Fprintf(notes, "-- %s\n", f.Ended)
	}
	if f.Performative == "" {
		return nil
	}
	payload := ""
	if f.Payload > 0 {
		payload = fmt.Sprintf(" payload=(%d-bytes)", f.Payload)
		if head, err := hex.DecodeString(f.PayloadHead); err == nil && len(head) > 0 {
			payload += " " + strconv.Quote(string(head))
		}
	}
	_, err := fmt.Fprintf(out, "%s %-6s %3d %s%s\n", f.Time.Local().Format("15:04:05.000000"), f.From, f.Channel, f.Text, payload)
	return err
}
