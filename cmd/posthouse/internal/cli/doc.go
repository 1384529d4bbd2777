// Package cli assembles the root command of posthouse. The subcommands talk to nodes as any client does, over AMQP and the admin
// API. The commands that start nodes, serve and demo, are defined elsewhere and passed to [New].
//
// # Packages
//
// Each of these directories holds a family of commands, and exports only the function Commands:
//
//	access        whoami, user, role, token, issuer, router, cert
//	backup        backup
//	broker        broker
//	cluster       cluster, support-bundle
//	configure     export, diff, apply, delete, schema, policy
//	contexts      context
//	messaging     pub, sub, bench
//	monitor       address, connection, link, network, top
//	subscription  subscription, queue, dlq, find
//
// No family imports another family. The families share these packages, each of which may import only the packages listed below
// it:
//
//	offline   working on a stopped node's data or on a backup file
//	command   the global and the shared flags, Env, the help, confirmation, and running the root
//	target    contexts, choosing a node, connecting and logging in
//	output    text, tables, JSON, messages, limits, prompts, progress and the full screen
//	exit      exit codes and the printing of errors
//
// test/imports checks both rules.
//
// # Adding a family
//
// Create a package here. In root.go, add the package's Commands function to families, and the command names to tasks. Then run
// `make docs`. For example:
//
//	func Commands(env *command.Env) []*cobra.Command {
//		return env.UseAdminAPI(&cobra.Command{
//			Use:     "members",
//			Short:   "List the members",
//			Example: "  posthouse members",
//			RunE: command.RunAndPrint(env, func(ctx context.Context, _ []string) (admin.Cluster, error) {
//				return env.Admin.ClusterDetails(ctx)
//			}, printMembers),
//		})
//	}
//
// The command then supports contexts, logins, failover, --timeout and --output json. A destructive command also needs a
// command.Confirmation. A family's tests run command lines against a fake admin API; see package clitest.
package cli
