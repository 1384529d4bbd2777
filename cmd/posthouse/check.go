package main

import (
	"fmt"
	"os"

	"github.com/spf13/cobra"

	"github.com/posthouse/posthouse/cmd/posthouse/config"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/node"
)

func newConfig() *cobra.Command {
	c := &cobra.Command{Use: "config", Short: "Check a node's configuration", Example: "  posthouse config check node-a.yaml", RunE: cli.OnlyHelp}
	c.AddCommand(&cobra.Command{
		Use:   "check FILE",
		Short: "Say what `serve` would refuse in a configuration file, or what it means",
		Long: `Check a node's configuration file as ` + "`serve --config FILE`" + ` does before it opens its ports and its data: keys, values, certificates, users and
rules for addresses. If it is good, say in a few lines what it means. Environment variables and flags are left out.

Exit codes: 0 it is good; 1 it is not.`,
		Example: "  posthouse config check node-a.yaml",
		Args:    cobra.ExactArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			cfg, err := config.Load(args[0], nil, nil)
			if text, _ := os.ReadFile(args[0]); err != nil && isPolicy(args[0], text) {
				return fmt.Errorf("%s is a policy, not a node's configuration: `posthouse policy apply -f %[1]s --dry-run` checks it", args[0])
			}
			if err != nil {
				return err
			}
			meaning, err := node.Check(cfg)
			if err != nil {
				return fmt.Errorf("%s: %w", args[0], err)
			}
			for _, line := range meaning {
				fmt.Fprintln(cmd.OutOrStdout(), line)
			}
			return nil
		},
	})
	return c
}

// isPolicy says whether a file that is no node's configuration is one for `posthouse policy apply`.
func isPolicy(name string, text []byte) bool {
	_, err := config.ReadPolicy(name, text)
	return err == nil
}
