package cluster

import (
	"errors"
	"fmt"
	"io"
	"io/fs"
	"strings"

	"github.com/spf13/cobra"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/command"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/exit"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/offline"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/output"
	"github.com/posthouse/posthouse/waypoint/backup"
)

func newClusterExportShards(env *command.Env) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "export-shards FILE",
		Short: "Write a stopped node's shards to a file, for a recovery on another node",
		Long: `Write this node's replicas of the meta group and of its shards to FILE, or to standard output if FILE is "-". Pass the file
to "posthouse cluster recover --import" on the node that you recover. Run the command with the same configuration as
"posthouse serve".

Stop all members first. Do not start them with their old data directories again, because the file would lack any messages
that they accept later. The command verifies the data directory, leaves out damaged replicas, and changes nothing.

The file is not a backup. It contains messages and password verifiers, and is not encrypted. If you run the command as root,
it switches to the user who owns the data directory, so that user must be able to create FILE.`,
		Example: `  posthouse cluster export-shards b.shards --config /etc/posthouse/posthouse.yaml
  posthouse cluster export-shards - --config /etc/posthouse/posthouse.yaml | ssh a 'umask 077; cat > b.shards'`,
		Args: cobra.ExactArgs(1),
	}
	force := cmd.Flags().Bool("force", false, "replace FILE if it exists")
	offline.UseNodeConfig(cmd, func(cmd *cobra.Command, args []string, n offline.Node) error {
		create := func(write func(io.Writer) error) error {
			err := offline.WriteFile(args[0], *force, write)
			if errors.Is(err, fs.ErrPermission) {
				return fmt.Errorf("%w; choose a place where the owner of the data directory can write, or use - and redirect the output", err)
			}
			return err
		}
		if args[0] == "-" {
			stdout := env.Out.Stdout
			if output.Terminal(stdout) != nil {
				return exit.Usagef("standard output is a terminal; redirect it, or name a file")
			}
			create = func(write func(io.Writer) error) error { return write(stdout) }
			env.Out.Stdout = cmd.ErrOrStderr()
		}
		progress := &recoveryProgress{w: cmd.ErrOrStderr()}
		header, err := newRecovery(n, progress).Export(cmd.Context(), cmd.Root().Version, create)
		if progress.finish(); err != nil {
			return err
		}
		return output.Print(env.Out, newShardExport(header), printShardExport)
	})
	return cmd
}

// shardExport is the output of cluster export-shards.
type shardExport struct {
	Cluster  string   `json:"cluster"`
	Node     string   `json:"node"`
	Groups   []string `json:"groups"`
	Warnings []string `json:"warnings,omitempty"`
}

func newShardExport(h backup.Header) shardExport {
	e := shardExport{Cluster: h.Cluster, Node: h.Node, Groups: []string{}}
	for id := range h.Shards + 1 {
		if c := h.Export.Inventory.CurrentCopy(id); c.Usable() {
			e.Groups = append(e.Groups, groupName(id))
		} else if c.Damage != "" {
			e.Warnings = append(e.Warnings, fmt.Sprintf("%s is damaged, and was left out: %s", groupName(id), c.Damage))
		}
	}
	return e
}

func printShardExport(w io.Writer, e shardExport) {
	fmt.Fprintf(w, "Exported from node %s of cluster %s: %s.\n", e.Node, e.Cluster, strings.Join(e.Groups, ", "))
	fmt.Fprintln(w, "Keep this node stopped, and pass the file to `posthouse cluster recover --import`.")
	for _, warning := range e.Warnings {
		printNotes(w, []string{"warning: " + warning})
	}
}
