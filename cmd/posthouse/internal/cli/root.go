package cli

import (
	"slices"

	"github.com/spf13/cobra"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/access"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/backup"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/broker"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/cluster"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/command"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/configure"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/contexts"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/messaging"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/monitor"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/subscription"
)

// families lists the functions that each return a family (a related group) of the root's subcommands. Their order does not
// matter.
var families = []command.Family{
	access.Commands,
	backup.Commands,
	broker.Commands,
	cluster.Commands,
	configure.Commands,
	contexts.Commands,
	messaging.Commands,
	monitor.Commands,
	subscription.Commands,
	versionCommands,
}

// tasks groups the root's subcommands in the help, with the everyday commands first. The help lists any other command last.
var tasks = []struct {
	name     string
	commands []string
}{
	{"Basic", []string{"demo", "pub", "serve", "sub"}},
	{"Queue and subscription", []string{"dlq", "find", "queue", "subscription"}},
	{"Monitoring", []string{"address", "bench", "connection", "disk", "link", "support-bundle", "top"}},
	{"Configuration", []string{"apply", "delete", "diff", "export", "policy", "schema"}},
	{"Cluster", []string{"backup", "cluster", "config", "health"}},
	{"Login and permission", []string{"cert", "context", "issuer", "role", "token", "user", "whoami"}},
	{"Network", []string{"broker", "network", "router"}},
}

// New returns the root command. Its subcommands are those of the families, and the commands that are passed as arguments.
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
	command.Assemble(root, families...)
	groupByTask(root)
	return root
}

func groupByTask(root *cobra.Command) {
	for _, task := range tasks {
		root.AddGroup(&cobra.Group{ID: task.name})
		for _, cmd := range root.Commands() {
			if slices.Contains(task.commands, cmd.Name()) {
				cmd.GroupID = task.name
			}
		}
	}
}
