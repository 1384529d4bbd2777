package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"os"
	"os/signal"
	"syscall"

	"github.com/spf13/cobra"

	"github.com/posthouse/posthouse/cmd/posthouse/cli"
	"github.com/posthouse/posthouse/cmd/posthouse/config"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/logqueue"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/node"
)

// newServe makes the command; hurry ends when the node is to stop without delay.
func newServe(hurry context.Context, stderr *logqueue.Queue) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "serve",
		Short: "Run a node",
		Long: `Run a node until it is told to stop (SIGTERM, Ctrl-C). Without flags it is a node of its own, useful at once: AMQP on
127.0.0.1:5672, the admin API and metrics on 127.0.0.1:8672, data in ./posthouse-data.

Every setting has the same name in the YAML file (--config), as a flag and as an environment variable; a flag wins over
a variable, a variable over the file. The nodes of a cluster have the same cluster.nodes, are started in any order, and
need no other command to form it.

Told to stop, a node lets its clients go one after another (amqp.drain), and what is on its way be committed (shutdown-timeout); told
again it lets them all go at once, and told a third time it ends where it is, which loses nothing that was accepted.

SIGHUP reloads the certificate, key and CA files. It does not reload the configuration.

Exit codes: 0 it was told to stop; 1 it could not start (the configuration, a port, the data directory of another node), or
its ports failed; 2 the command line is wrong; 4 its disk has failed, or what is on it is damaged, at the start or later:
another start ends the same until that is mended as the message says.`,
		Example: `  posthouse serve
  posthouse serve --config node-a.yaml
  posthouse serve --node a --cluster.nodes name=a,raft=10.0.0.1:7100,router=10.0.0.1:7101 --cluster.nodes name=b,...
  POSTHOUSE_LOG_LEVEL=debug posthouse serve`,
		Args: cobra.NoArgs,
	}
	file := cmd.Flags().String("config", os.Getenv("POSTHOUSE_CONFIG"), "configuration file [$POSTHOUSE_CONFIG]")
	flags := config.AddFlags(cmd.Flags())
	cmd.RunE = func(cmd *cobra.Command, _ []string) error {
		signal.Ignore(syscall.SIGPIPE) // the node outlives the reader of its log
		// Catch SIGHUP before anything that can block, and until the process exits: by default it kills the process.
		hangups := make(chan os.Signal, 1)
		signal.Notify(hangups, syscall.SIGHUP)
		cfg, err := config.Load(*file, os.Environ(), flags)
		if err != nil {
			return err
		}
		return serve(cmd.Context(), hurry, hangups, cfg, stderr)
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
	return slog.NewTextHandler(w, o)
}

func serve(ctx, hurry context.Context, hangups <-chan os.Signal, cfg *config.Config, stderr *logqueue.Queue) error {
	log := stderr.Logger(func(w io.Writer) slog.Handler { return newLogHandler(cfg.Log, w) })
	slog.SetDefault(log) // for libraries that use the standard log package
	fatal := func(msg string, err error) {
		log.Error("the node can't go on: "+msg, "error", node.WithRemedy(err))
		code := cli.ExitFatal
		if node.DiskIsSound(err) {
			code = cli.ExitFailed
		}
		exit(stderr, code) // nothing more may be written, not even in an orderly way
	}
	cfg.OpenFiles = node.OpenFileLimit()
	node.FitMemory(cfg, log)
	node.LimitMemory(cfg.Memory)
	node.LimitGarbage()
	n, err := node.Open(ctx, cfg, cli.Version, log, fatal)
	if errors.Is(err, context.Canceled) {
		log.Info("node was stopped while starting", "node", cfg.Node, "error", err)
		return nil
	}
	if err != nil {
		err = fmt.Errorf("start node %s: %w", cfg.Node, err)
		if node.Damaged(err) {
			return cli.Exit(cli.ExitFatal, err)
		}
		return err
	}
	defer context.AfterFunc(hurry, n.Hurry)()
	go func() {
		for range hangups {
			n.ReloadCertificates()
		}
	}()
	err = n.Run(ctx)
	if closeErr := n.Close(); closeErr != nil {
		err = errors.Join(err, closeErr)
	}
	if err == nil {
		log.Info("node has stopped", "node", cfg.Node)
	}
	return err
}
