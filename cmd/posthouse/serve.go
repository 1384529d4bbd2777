package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"os"
	"os/signal"
	"reflect"
	"slices"
	"strings"
	"syscall"
	"time"

	"github.com/coreos/go-systemd/v22/daemon"
	"github.com/spf13/cobra"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/command"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/exit"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/config"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/logqueue"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/node"
	"github.com/posthouse/posthouse/router/common/loglimit"
	"github.com/posthouse/posthouse/storage"
)

// newServe returns the serve command. Canceling skipDrain ends the drain, the part of the shutdown in which clients finish their
// work.
func newServe(skipDrain context.Context, stderr *logqueue.Queue) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "serve",
		Short: "Run a node",
		Long: `Run a node until SIGTERM or Ctrl-C. Without flags it is a single-node cluster, with AMQP on 127.0.0.1:5672,
the admin API and metrics on 127.0.0.1:8672, and data in ./posthouse-data. To listen beyond loopback, a node needs TLS
and a first administrator, which "posthouse cluster init" sets up, or --insecure.

Each flag is also a key in the YAML file (--config) and an environment variable: --amqp.listen is POSTHOUSE_AMQP_LISTEN.
Flags override the environment, which overrides the file. Write sizes as 64KiB or 1GiB, and durations as 30s or 7d.

To form a cluster, give every member the same cluster.nodes and start them in any order.

Signals:
  SIGTERM  Let clients finish their work (amqp.drain) and commit pending work (shutdown-timeout). A second SIGTERM
           disconnects all clients at once, and a third exits immediately. No accepted message is lost.
  SIGHUP   Reload the certificate, key and CA files, but not the configuration.

Under systemd (Type=notify), the node reports that it has started once its listeners are open, even without a quorum.

Exit codes:
   0  stopped by a signal
   1  could not start (certificate, port or data directory), or a listener failed
   2  invalid command line, or a crash
   4  disk failure or corrupt data; restarting does not help until it is repaired as the log describes
  65  the data or the cluster needs a newer version of Posthouse; the data is intact
  78  invalid configuration, or the node is no longer a member of the cluster; its files are kept`,
		Example: `  posthouse serve
  posthouse serve --config node-a.yaml
  posthouse serve --node a --cluster.nodes name=a,raft=10.0.0.1:7100,router=10.0.0.1:7101 --cluster.nodes name=b,...
  POSTHOUSE_LOG_LEVEL=debug posthouse serve`,
		Args: cobra.NoArgs,
	}
	file := cmd.Flags().String("config", os.Getenv("POSTHOUSE_CONFIG"), "YAML configuration `FILE` [$POSTHOUSE_CONFIG]")
	// Build the flag help here, because the default help would show the type "string" for every setting.
	flagHelp := strings.TrimRight(cmd.Flags().FlagUsages(), "\n") + config.FlagUsages()
	cmd.Annotations = map[string]string{command.FlagHelp: flagHelp}
	config.AddFlags(cmd.Flags())
	cmd.RunE = func(cmd *cobra.Command, _ []string) error {
		signal.Ignore(syscall.SIGPIPE) // the node keeps running if the reader of its log exits
		// By default, SIGHUP kills the process. So start catching the signal before any step that can block, and never stop
		// catching it.
		hangups := make(chan os.Signal, 1)
		signal.Notify(hangups, syscall.SIGHUP)
		cfg, err := config.Load(*file, os.Environ(), cmd.Flags())
		if err != nil {
			return exit.With(exit.Config, err)
		}
		return serve(cmd.Context(), skipDrain, hangups, cfg, stderr)
	}
	return cmd
}

func newLogHandler(c config.Log, w io.Writer) slog.Handler {
	var level slog.Level
	if err := level.UnmarshalText([]byte(c.Level)); err != nil {
		level = slog.LevelInfo
	}
	o := &slog.HandlerOptions{Level: level}
	if c.Format == "json" {
		return slog.NewJSONHandler(w, o)
	}
	o.ReplaceAttr = withoutGoSyntax
	return slog.NewTextHandler(w, o)
}

// withoutGoSyntax rewrites the values that slog's text handler would print in Go's syntax. A list becomes a,b and a map
// becomes a:1,b:2. An attribute that is nil, such as an absent error, is left out.
func withoutGoSyntax(_ []string, a slog.Attr) slog.Attr {
	if a.Value.Kind() != slog.KindAny {
		return a
	}
	switch a.Value.Any().(type) {
	case nil:
		return slog.Attr{}
	case error, fmt.Stringer, []byte:
		return a // the handler already prints these types as text
	}
	var items []string
	switch value := reflect.ValueOf(a.Value.Any()); value.Kind() {
	case reflect.Slice:
		for _, item := range value.Seq2() {
			items = append(items, fmt.Sprint(item))
		}
	case reflect.Map:
		for key, item := range value.Seq2() {
			items = append(items, fmt.Sprintf("%v:%v", key, item))
		}
		slices.Sort(items)
	default:
		return a
	}
	return slog.String(a.Key, strings.Join(items, ","))
}

func serve(ctx, skipDrain context.Context, hangups <-chan os.Signal, cfg *config.Config, stderr *logqueue.Queue) error {
	queued := stderr.Logger(func(w io.Writer) slog.Handler { return newLogHandler(cfg.Log, w) })
	limited := loglimit.New(queued.Handler())
	defer limited.Flush()
	log := slog.New(limited)
	slog.SetDefault(log) // for libraries that use the standard log package
	log.Info("Posthouse is starting", "version", cli.Version, "node", cfg.Node)
	fatal := func(msg string, err error) {
		log.ErrorContext(loglimit.Keep(), "fatal error: "+msg, "error", node.WithRemedy(err))
		logqueue.KeepFatalError(cfg.Data, fmt.Errorf("%s: %w", msg, err))
		code := exit.Fatal
		if errors.Is(err, storage.ErrNewer) {
			code = exit.Newer
		} else if node.DiskIsSound(err) {
			code = exit.Failed
		}
		flushAndExit(stderr, code) // Skip the orderly shutdown, because no more data may be written to the disk.
	}
	cfg.OpenFiles = node.OpenFileLimit()
	node.FitMemory(cfg, log)
	node.LimitMemory(cfg.Memory)
	node.TuneGC(cfg.Memory)
	for {
		if err := runNode(ctx, skipDrain, hangups, cfg, log, fatal); !errors.Is(err, node.ErrReopen) {
			return err
		} else if ctx.Err() != nil {
			return nil
		}
	}
}

// runNode opens the node, runs it and closes it.
func runNode(ctx, skipDrain context.Context, hangups <-chan os.Signal, cfg *config.Config, log *slog.Logger, fatal func(string, error)) error {
	n, err := node.Open(ctx, cfg, cli.Version, log, fatal)
	if errors.Is(err, context.Canceled) {
		log.Info("node was stopped while starting", "node", cfg.Node, "error", err)
		return nil
	}
	if err != nil {
		err = fmt.Errorf("start node %s: %w", cfg.Node, err)
		if errors.Is(err, storage.ErrNewer) {
			return exit.With(exit.Newer, err)
		}
		if node.Damaged(err) {
			return exit.With(exit.Fatal, err)
		}
		if node.Misconfigured(err) {
			return exit.With(exit.Config, err)
		}
		return err
	}
	// KeepCrashes writes to the data directory, so it must follow node.Open, which creates the directory and locks it for this
	// process.
	if report, err := logqueue.KeepCrashes(cfg.Data); err != nil {
		log.Warn("cannot keep crash reports in the data directory; they go only to standard error", "error", err)
	} else if report != "" {
		log.Warn("this node crashed before this start; `posthouse support-bundle` includes the report", "report", report)
	}
	defer context.AfterFunc(skipDrain, n.SkipDrain)()
	closed := make(chan struct{})
	defer close(closed)
	go func() {
		for {
			select {
			case <-hangups:
				n.ReloadCertificates()
			case <-closed:
				return
			}
		}
	}()
	defer context.AfterFunc(ctx, func() { log.Info("node is stopping", "node", cfg.Node) })()
	defer notifySystemd(ctx, cfg, log)()
	if err = errors.Join(n.Run(ctx), n.Close()); err == nil {
		log.Info("node has stopped", "node", cfg.Node)
	}
	if node.Misconfigured(err) {
		return exit.With(exit.Config, err)
	}
	return err
}

// notifySystemd tells systemd that the node has started and, once ctx is done, that the node is stopping. It does nothing unless
// $NOTIFY_SOCKET is set. Before the process exits, the caller must call the returned function, which waits for a notification
// that is being sent.
//
// The node counts as started when its listeners are open. Waiting for a quorum would block `systemctl start` on the first member
// of a new cluster until all the other members were running.
func notifySystemd(ctx context.Context, cfg *config.Config, log *slog.Logger) (wait func()) {
	notify := func(state string) {
		if _, err := daemon.SdNotify(false, state); err != nil {
			log.Warn("cannot notify systemd; check $NOTIFY_SOCKET", "error", err)
		}
	}
	notify(daemon.SdNotifyReady)
	sent := make(chan struct{})
	stop := context.AfterFunc(ctx, func() {
		defer close(sent)
		// Extend systemd's timeout, because the configured drain may be longer than the unit's TimeoutStopSec. The new timeout
		// covers the drain, one shutdown-timeout each for Node.Run and Node.Close, and a margin.
		limit := cfg.AMQP.Drain + 2*cfg.ShutdownTimeout + 30*time.Second
		notify(fmt.Sprintf("%s\nEXTEND_TIMEOUT_USEC=%d", daemon.SdNotifyStopping, limit.Microseconds()))
	})
	return func() {
		if !stop() {
			<-sent
		}
	}
}
