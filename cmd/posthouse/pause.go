package main

import "github.com/spf13/cobra"

// newPause returns a command that keeps a container alive for kubectl exec, because the image has neither a shell nor a sleep
// command. The Helm chart's maintenance pod runs the command.
func newPause() *cobra.Command {
	return &cobra.Command{
		Use:    "pause",
		Short:  "Do nothing until SIGTERM or Ctrl-C",
		Hidden: true,
		Args:   cobra.NoArgs,
		Run:    func(cmd *cobra.Command, _ []string) { <-cmd.Context().Done() },
	}
}
