package monitor

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"time"

	"github.com/spf13/cobra"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/command"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/output"
	"github.com/posthouse/posthouse/waypoint/admin"
)

func newConnectionTrace(env *command.Env) *cobra.Command {
	var count, payload int
	var duration time.Duration
	cmd := &cobra.Command{
		Use:   "trace ID",
		Short: "Print the decoded frames of a running connection",
		Long: `Print the decoded frames of a connection on any node, until it closes or until Ctrl-C, --count or --duration.
Payloads are shown by size; --payload adds their first bytes. SASL frames are never shown.
Tracing never slows the connection: if frames arrive too fast, some are skipped and counted.`,
		Example: `  posthouse connection trace a/17
  posthouse connection trace a/17 --count 100 --payload
  posthouse connection trace a/17 --duration 10s --output json | jq 'select(.performative == "flow") | .fields'`,
		Args: cobra.ExactArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			ref, err := connectionRef(args[0])
			err = cmp.Or(err, command.AtLeast("count", count, 0), command.AtLeast("payload", payload, 0), command.AtLeast("duration", duration, 0))
			if err != nil {
				return err
			}
			ctx := cmd.Context()
			if duration > 0 {
				var cancel context.CancelFunc
				ctx, cancel = context.WithTimeout(ctx, duration)
				defer cancel()
			}
			return trace(ctx, env, admin.TraceRequest{ConnectionRef: ref, Payload: payload}, count, cmd.OutOrStdout(), cmd.ErrOrStderr())
		},
	}
	f := cmd.Flags()
	f.IntVarP(&count, "count", "n", 0, "exit after this many frames")
	f.DurationVar(&duration, "duration", 0, "exit after this long")
	f.IntVar(&payload, "payload", 0, "print this many bytes of each payload (64 if no value is given)")
	f.Lookup("payload").NoOptDefVal = "64"
	return cmd
}

// trace prints the frames that the node streams, until ctx is canceled or count frames are printed.
func trace(ctx context.Context, env *command.Env, request admin.TraceRequest, count int, out, stderr io.Writer) error {
	stream, err := env.Admin.TraceConnection(ctx, request)
	if err != nil {
		return err
	}
	defer stream.Close()
	encoder := json.NewEncoder(out)
	fmt.Fprintln(stderr, "-- frames from now on")
	for seen := 0; ; {
		f, err := stream.Next()
		if ctx.Err() != nil {
			return nil // interrupted, or --duration has passed
		}
		if f.Error != "" {
			return err
		}
		if err != nil {
			return fmt.Errorf("the node at %s ended the trace: %w", env.Admin.URL, err)
		}
		if env.Out.Format == "json" {
			if err := encoder.Encode(f); err != nil {
				return err
			}
		} else if err := output.PrintFrame(out, stderr, &f); err != nil {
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
