package backup

import (
	"fmt"
	"io"
	"os"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/command"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/offline"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/output"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/human"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/node"
	"github.com/posthouse/posthouse/waypoint"
	"github.com/posthouse/posthouse/waypoint/backup"
)

// restoreResult is the output of backup restore.
type restoreResult struct {
	Node   string                  `json:"node"`
	Data   string                  `json:"data"`
	Others []string                `json:"otherMembers"` // to be started with empty data directories
	Backup backup.Summary          `json:"backup"`
	Report waypoint.RecoveryReport `json:"contents"`
}

func newBackupRestore(env *command.Env) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "restore FILE",
		Short: "Create a new cluster from a backup",
		Long: `Restore a backup from FILE, or from standard input if FILE is "-", into the empty data directory of a stopped node. If FILE
is a directory that "backup create --keep" writes to, the newest backup in it is restored, unless it has
backups of several clusters.

Run the command on one node, with the configuration that the node will run with. Then start that node, and start the other
members in its cluster.nodes with empty data directories. They copy the data from the restored node. The command refuses to
restore if one of those members is running with data. If a single node has lost its disk, you do not need a restore: start
that node with an empty data directory.

The new cluster can have any size, any node names and any cluster.id, but its cluster.shards must match the backup. The new
cluster has the users, passwords, API tokens and policy of the backup. Its broker rules are disabled until you run
"posthouse broker rule enable".

This node's volume must have room for the whole backup, at the uncompressed size that "posthouse backup verify" shows. This
applies even with cluster.replicas, because the node frees the space of a shard only after the shard has moved to the
members that will store it.

The whole backup is verified before anything is written. For this check, input from a pipe is copied to a temporary file in
$TMPDIR. If a restore is interrupted, the node does not start until you run the command again.`,
		Example: `  posthouse backup restore monday.backup --config node-a.yaml
  posthouse backup restore monday.backup --data ./posthouse-data
  age -d -i key.txt monday.backup.age | posthouse backup restore - --config node-a.yaml`,
		Args: cobra.ExactArgs(1),
	}
	offline.UseNodeConfig(cmd, func(cmd *cobra.Command, args []string, n offline.Node) error {
		result := restoreResult{Node: n.Config.Node, Data: n.Config.Data, Others: []string{}}
		for _, p := range n.Config.Cluster.Nodes {
			if p.Name != n.Config.Node {
				result.Others = append(result.Others, p.Name)
			}
		}
		in, name, err := openBackup(cmd, args[0], true)
		if err != nil {
			return err
		}
		defer in.Close()
		source, err := newRereader(in)
		if err != nil {
			return err
		}
		defer source.close()
		if result.Backup, err = verifyForRestore(cmd, source, n); err != nil {
			return fmt.Errorf("cannot restore %s: %w", name, err)
		}
		r, err := backup.NewReader(io.NewSectionReader(source.file, 0, result.Backup.Bytes))
		if err != nil {
			return fmt.Errorf("cannot restore %s: %w", name, err)
		}
		p := offline.NewProgress(cmd.ErrOrStderr(), "restoring", result.Backup.DataBytes)
		result.Report, err = node.Restore(cmd.Context(), n.Config, r, p.Add, n.Log, n.Fatal)
		if p.Finish(); err != nil {
			return err
		}
		return output.Print(env.Out, result, printRestore)
	})
	return cmd
}

// verifyForRestore reads a whole backup, and checks that the backup can be restored on the node. The checks that need only the
// header run before the long read.
func verifyForRestore(cmd *cobra.Command, in io.Reader, n offline.Node) (s backup.Summary, err error) {
	r, err := backup.NewReader(in)
	if err != nil {
		return s, err
	}
	if err := node.CheckRestore(n.Config, r.Header, 0); err != nil {
		return s, err
	}
	if err := node.CheckPeersEmpty(cmd.Context(), n.Config, n.Log); err != nil {
		return s, err
	}
	if s, err = verifyRest(cmd, r, "verifying"); err != nil {
		return s, err
	}
	return s, node.CheckRestore(n.Config, s.Header, s.DataBytes)
}

// rereader lets a backup be read twice, even if it comes from a pipe. Verification reads through the embedded Reader. The restore
// then reads the same bytes from rereader.file.
type rereader struct {
	io.Reader
	file  *os.File
	close func()
}

// newRereader returns a rereader for in. If in is a regular file, the rereader uses that file. Otherwise the bytes that are read
// are copied to a temporary file.
func newRereader(in io.Reader) (*rereader, error) {
	if f, ok := in.(*os.File); ok {
		if info, err := f.Stat(); err == nil && info.Mode().IsRegular() {
			return &rereader{Reader: f, file: f, close: func() {}}, nil
		}
	}
	f, err := os.CreateTemp("", "posthouse-restore-")
	if err != nil {
		return nil, spoolError(err)
	}
	// Remove the file while it is open, where the system allows that, so that a killed process leaves no copy.
	removed := os.Remove(f.Name()) == nil
	return &rereader{Reader: io.TeeReader(in, spoolWriter{f}), file: f, close: func() {
		if f.Close(); !removed {
			os.Remove(f.Name())
		}
	}}, nil
}

// spoolWriter writes to the temporary file, and adds a remedy to write errors.
type spoolWriter struct{ f *os.File }

func (w spoolWriter) Write(b []byte) (int, error) {
	n, err := w.f.Write(b)
	if err != nil {
		err = spoolError(err)
	}
	return n, err
}

func spoolError(err error) error {
	return fmt.Errorf("copy the backup to a temporary file: %w; set $TMPDIR to a writable directory with room for it", err)
}

func printRestore(w io.Writer, r restoreResult) {
	s := r.Report.Summary
	fmt.Fprintf(w, "Restored the backup of cluster %s from %s into %s:\n", human.Escape(r.Backup.Cluster),
		r.Backup.Created.Format(time.RFC3339), r.Data)
	fmt.Fprintf(w, "%s, %s and %s, with %s in their backlogs.\n", human.Plural(s.Users, "user"),
		human.Plural(s.Subscriptions, "subscription"), human.Plural(s.Queues, "queue"), human.Plural(s.Messages, "message"))
	for _, line := range r.Report.Lines() {
		fmt.Fprintln(w, human.Escape(line))
	}
	steps := []string{fmt.Sprintf("Start node %s with this configuration.", r.Node)}
	if len(r.Others) > 0 {
		steps = append(steps, fmt.Sprintf("Start the other members (%s) with empty data directories. Do not restore on them.",
			strings.Join(r.Others, ", ")))
	}
	if s.Users > 0 {
		steps = append(steps, "Log in with a password or API token that was valid when the backup was created. The configured\n"+
			"     first administrator is created only if the backup has no administrator. To update a context, run\n"+
			"     `posthouse context set NAME --password-file FILE`.")
	}
	steps = append(steps, "Wait until `posthouse cluster status` succeeds, and then connect the clients.")
	fmt.Fprintln(w, "\nNext steps:")
	for i, step := range steps {
		fmt.Fprintf(w, "  %d. %s\n", i+1, step)
	}
}
