package main

import (
	"encoding/json"
	"fmt"

	"github.com/spf13/cobra"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/command"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/config"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/manifest"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/node"
	"github.com/posthouse/posthouse/router/common/textfile"
)

func newConfig() *cobra.Command {
	c := &cobra.Command{Use: "config", Short: "Check a node's configuration",
		Example: "  posthouse config check node-a.yaml"}
	return command.Group(c, &cobra.Command{
		Use:   "check FILE",
		Short: "Validate a configuration file and summarize it",
		Long: `Validate a node's configuration file as ` +
			"`serve --config FILE`" + ` does before it opens its ports and data: keys, values,
certificates, users and policies. Print a summary if the file is valid. Environment variables and flags are ignored.
A cluster certificate that other nodes are likely to refuse makes the file invalid, although serve only logs an error.

Exit codes: 0 valid, 1 invalid.`,
		Example: "  posthouse config check node-a.yaml",
		Args:    cobra.ExactArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			cfg, err := config.Load(args[0], nil, nil)
			if text, _ := textfile.Read(args[0]); err != nil && isPolicy(args[0], text) {
				return fmt.Errorf("%s is a manifest, not a node's configuration: `posthouse diff -f %[1]s` checks it", args[0])
			}
			if err != nil {
				return err
			}
			summary, err := node.Check(cfg)
			if err != nil {
				return fmt.Errorf("%s: %w", args[0], err)
			}
			// A node without data refuses to start if the configured policies form a chain of dead-letter queues. node.Check does
			// not test that, because a node that already has data starts anyway. The file may be for a new node, so test it here.
			if err := new(cfg.InitialPolicy()).CheckDeadLetterChains(); err != nil {
				return fmt.Errorf("%s: policies: %w", args[0], err)
			}
			if cmd.Flag("output").Value.String() == "json" {
				return json.NewEncoder(cmd.OutOrStdout()).Encode(map[string]any{"valid": true, "summary": summary})
			}
			for _, line := range summary {
				fmt.Fprintln(cmd.OutOrStdout(), line)
			}
			return nil
		},
	})
}

// isPolicy reports whether text is a valid manifest that has only the policy.
func isPolicy(name string, text []byte) bool {
	policy, err := manifest.ReadPolicy(name, text)
	return err == nil && policy.Check() == nil
}
