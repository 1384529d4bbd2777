// Package offline supports the commands that work on a stopped node's data directory or on a backup file.
//
// The package is separate from package command because it imports all of the server's code, which most commands do not need.
package offline

import (
	"fmt"
	"log/slog"
	"os"

	"github.com/spf13/cobra"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/command"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/exit"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/config"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/node"
)

// Node describes a stopped node whose data directory a command accesses directly.
type Node struct {
	Config *config.Config
	Log    *slog.Logger        // prints errors to standard error
	Fatal  func(string, error) // ends the process after a disk failure
}

// UseNodeConfig adds the configuration flags of serve to cmd, and sets cmd.RunE to load the configuration and call run.
func UseNodeConfig(cmd *cobra.Command, run func(cmd *cobra.Command, args []string, n Node) error) {
	config.AddFlags(cmd.Flags())
	for _, s := range config.Settings() {
		cmd.Flags().Lookup(s.Key).Hidden = s.Key != "data" && s.Key != "node"
	}
	file := cmd.Flags().String("config", os.Getenv("POSTHOUSE_CONFIG"),
		"the node's YAML configuration `FILE`; the other flags and variables of serve apply too [$POSTHOUSE_CONFIG]")
	cmd.Annotations = map[string]string{command.Offline: "true"}
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		cfg, err := config.Load(*file, os.Environ(), cmd.Flags())
		if err != nil {
			return exit.With(exit.Config, err)
		}
		log := slog.New(slog.NewTextHandler(cmd.ErrOrStderr(), &slog.HandlerOptions{Level: slog.LevelError}))
		node.FitMemory(cfg, log)
		return run(cmd, args, Node{Config: cfg, Log: log, Fatal: func(msg string, err error) {
			fmt.Fprintf(cmd.ErrOrStderr(), "posthouse: %s: %v\n", msg, node.WithRemedy(err))
			os.Exit(exit.Fatal)
		}})
	}
}
