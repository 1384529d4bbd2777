// Package cli implements the posthouse commands. It talks to nodes as any client does, over AMQP and the admin API. The
// commands that start nodes, serve and demo, are defined elsewhere and passed to New.
package cli

import "github.com/spf13/cobra"

// families lists the sources of the root's subcommands. Their order does not matter, because the help sorts by name.
var families = []family{
	accessCommands,
	backupCommands,
	brokerCommands,
	clusterCommands,
	contextsCommands,
	messagingCommands,
	monitorCommands,
	policyCommands,
	subscriptionCommands,
	versionCommands,
}

// New returns the root command, with serve, demo and more as additional subcommands.
func New(serve, demo *cobra.Command, more ...*cobra.Command) *cobra.Command {
	root := &cobra.Command{
		Use:   "posthouse",
		Short: "A network of AMQP 1.0 routers with a replicated store",
		Long: `Posthouse routes AMQP 1.0 messages directly from publishers to subscribers. It stores the messages of queues and
durable subscriptions on a three-node cluster until they are acknowledged.`,
		Example: `  posthouse demo                           # start three nodes, kill one, lose nothing
  posthouse serve                          # start one node
  posthouse sub orders --durable billing   # subscribe durably
  posthouse pub orders 'order 4711'        # publish`,
		Version: Version,
	}
	root.SetVersionTemplate(versionLine() + "\n")
	root.AddCommand(serve, demo)
	root.AddCommand(more...)
	return assemble(root, families...)
}
