package messaging

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"strings"
	"sync"

	"github.com/spf13/cobra"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/command"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/target"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/human"
	"github.com/posthouse/posthouse/waypoint/client"
)

// Commands returns the pub, sub and bench commands.
func Commands(env *command.Env) []*cobra.Command {
	return []*cobra.Command{newPub(env), newSub(env), newBench(env)}
}

// connector is embedded in each command of this package. It opens connections, and reports frames and failovers on standard
// error.
type connector struct {
	*command.Env
	frames frameTracer
	stderr io.Writer // set by prepare; safe for concurrent use
	hints  *hints    // optional warnings from the admin API; set by connect, and may be nil
}

// connect connects to the selected nodes. The name is the container-id and the producer name, and is random if empty.
func (c *connector) connect(cmd *cobra.Command, name string, wantsHints bool) (*client.Client, error) {
	if err := c.prepare(cmd); err != nil {
		return nil, err
	}
	if wantsHints && c.Out.Format == "text" {
		if api := c.Server.AdminTargetFor(c.Target); api != nil {
			c.hints = startHints(cmd.Context(), api, c.Timeout)
		}
	}
	return c.dial(cmd.Context(), name)
}

// prepare selects the nodes and the login. It may prompt for a password.
func (c *connector) prepare(cmd *cobra.Command) error {
	c.stderr = &lockedWriter{w: cmd.ErrOrStderr()}
	if err := c.frames.start(c.stderr, c.Out.Format); err != nil {
		return err
	}
	return c.SelectTarget(cmd, target.AMQP)
}

// dial opens a connection. prepare must have been called.
func (c *connector) dial(ctx context.Context, name string) (*client.Client, error) {
	options := client.Options{Name: name, Timeout: c.Timeout, Logger: slog.New(noticeHandler{c.stderr}), WrapConn: c.frames.wrap}
	return c.Target.Connect(ctx, options)
}

// explainAttach adds advice to the error of an attach that has timed out.
func explainAttach(err error) error {
	if errors.Is(err, context.DeadlineExceeded) {
		return fmt.Errorf("%w; `posthouse cluster status` shows whether there is a quorum", err)
	}
	return err
}

// noticeHandler prints each record of the client's log as a plain line, such as "note: connected (amqp://b:5672)".
type noticeHandler struct{ out io.Writer }

func (h noticeHandler) Enabled(_ context.Context, level slog.Level) bool {
	return level >= slog.LevelInfo
}
func (h noticeHandler) WithAttrs([]slog.Attr) slog.Handler { return h }
func (h noticeHandler) WithGroup(string) slog.Handler      { return h }

func (h noticeHandler) Handle(_ context.Context, r slog.Record) error {
	kind := "note"
	if r.Level >= slog.LevelWarn {
		kind = "warning"
	}
	var details []string
	for attr := range r.Attrs {
		details = append(details, strings.ReplaceAll(attr.Value.String(), "\n", "; "))
	}
	text := strings.TrimPrefix(r.Message, "posthouse: ")
	_, err := fmt.Fprintf(h.out, "%s: %s (%s)\n", kind, text, human.Escape(strings.Join(details, ": ")))
	return err
}

// lockedWriter lets the client's goroutines share a writer with the command.
type lockedWriter struct {
	mu sync.Mutex
	w  io.Writer
}

func (l *lockedWriter) Write(b []byte) (int, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.w.Write(b)
}
