// Package nodetest runs a whole node on a simulated machine, for the tests of Posthouse itself. To test an application,
// use package posthousetest.
package nodetest

import (
	"context"
	"errors"
	"log/slog"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/config"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/node"
)

// Host is the network, the clocks and the disk of a node.
type Host = node.Host

// Process is one run of `posthouse serve`.
type Process struct {
	Host        Host
	ConfigFile  string
	Environment []string // as from os.Environ
	Logger      *slog.Logger
	// Fatal is called when a real process would exit immediately. If Fatal returns, the calling goroutine blocks forever.
	Fatal func(msg string, err error)
}

// Serve runs the node until ctx is done or the node stops by itself, and then closes the node. Canceling skipDrain makes the
// shutdown disconnect all clients at once instead of gradually.
func (p Process) Serve(ctx, skipDrain context.Context) error {
	cfg, err := config.Load(p.ConfigFile, p.Environment, nil)
	if err != nil {
		return err
	}
	n, err := p.Host.Open(ctx, cfg, "nodetest", p.Logger, p.Fatal)
	if err != nil {
		return err
	}
	defer context.AfterFunc(skipDrain, n.SkipDrain)()
	return errors.Join(n.Run(ctx), n.Close())
}
