// Command posthouse runs a Posthouse node, an AMQP 1.0 router with a replicated message store, and provides the tools
// to use and operate it.
package main

import (
	"context"
	"os"
	"os/signal"
	"syscall"
	"time"

	"github.com/spf13/cobra"
	_ "golang.org/x/crypto/x509roots/fallback" // public CAs for a system that has none, such as the container image

	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/command"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/demo"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/logqueue"
)

func main() {
	ctx, skipDrain := signalContexts()
	stderr := logqueue.New(os.Stderr)
	flushAndExit(stderr, command.Main(ctx, newRoot(skipDrain, stderr), os.Args[1:], stderr))
}

// newRoot returns the root command with all of its subcommands.
func newRoot(skipDrain context.Context, stderr *logqueue.Queue) *cobra.Command {
	return cli.New(newServe(skipDrain, stderr), demo.New(), newConfig(), newHealth(), newPause(), newPreflight())
}

// flushAndExit writes the last lines of the log, and ends the process. It waits at most 2 s, because the process that reads
// standard error may be stuck.
func flushAndExit(stderr *logqueue.Queue, code int) {
	stderr.Flush(2 * time.Second)
	os.Exit(code)
}

// signalContexts returns two contexts. The first SIGINT or SIGTERM cancels the first context, which begins an orderly shutdown. A
// second signal cancels the second context, which ends the wait for clients. A third signal kills the process.
func signalContexts() (stop, skipDrain context.Context) {
	stop, first := context.WithCancel(context.Background())
	skipDrain, second := context.WithCancel(context.Background())
	signals := make(chan os.Signal, 2)
	signal.Notify(signals, os.Interrupt, syscall.SIGTERM)
	go func() {
		<-signals
		first()
		<-signals
		signal.Stop(signals)
		second()
	}()
	return stop, skipDrain
}
