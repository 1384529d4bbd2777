package cli

import (
	"github.com/spf13/cobra"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/access"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/backup"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/broker"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/cluster"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/command"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/contexts"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/gitops"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/messaging"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/monitor"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/policy"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/subscription"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/support"
)

// families lists the sources of the root's subcommands. Their order does not matter, because the help sorts by name.
var families = []command.Family{
	access.Commands,
	backup.Commands,
	broker.Commands,
	cluster.Commands,
	contexts.Commands,
	gitops.Commands,
	messaging.Commands,
	monitor.Commands,
	policy.Commands,
	subscription.Commands,
	support.Commands,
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
	return command.Assemble(root, families...)
}
