// Package backup has the commands that create, verify and restore backups. Only create connects to a node.
package backup

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"os"
	"os/signal"
	"syscall"
	"time"

	"github.com/spf13/cobra"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/command"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/exit"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/offline"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/output"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/human"
	"github.com/posthouse/posthouse/waypoint/backup"
)

// Commands returns the backup command.
func Commands(env *command.Env) []*cobra.Command {
	return env.UseAdminAPI(newBackup(env))
}

func newBackup(env *command.Env) *cobra.Command {
	return command.Group(&cobra.Command{
		Use:   "backup",
		Short: "Back up a cluster, and restore it",
		Long: `A backup contains a cluster's users, policy, subscriptions, queues, cursors and messages as they were at one point in time.
A backup is not encrypted, so protect it as you protect the data directories.`,
		Example: `  posthouse backup create monday.backup
  posthouse backup verify monday.backup
  posthouse backup restore monday.backup --config node-a.yaml`,
	}, newBackupCreate(env), newBackupVerify(env), newBackupRestore(env))
}

func newBackupCreate(env *command.Env) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "create FILE",
		Short: "Write a backup of the running cluster",
		Long: `Stream a backup from the member at --api to FILE, or to standard output if FILE is "-", and verify the data as it arrives.
The backup contains every message that was accepted before the command began and is still unacknowledged. The cluster keeps
serving clients, apart from a brief pause at the start.

The command needs the role backup or administrator, and a quorum in every shard. You can connect to any member, because a
member reads the shards that it does not store from their leaders. --timeout limits each wait for data, not the duration of
the whole backup.

The command first writes to a hidden file next to FILE, named .FILE.*.partial. FILE appears only when the backup is complete
and synced to disk, and only its owner can read it. The hidden file is left behind only after SIGKILL or a crash. If FILE is
a symbolic link, --force replaces the link's target.

To write to a device or a named pipe, use "-" and redirect the output. With "-", the summary goes to standard error, and
only the exit code shows whether the output is complete.

With --keep N, FILE is a directory for this cluster's backups, and the new backup is named posthouse-TIME.backup. When the
new backup is complete, the oldest backups are deleted so that N remain. Before it writes, the command also deletes partial
files and any backups beyond the newest N, so run only one command at a time on a directory. It never deletes the backups of
another cluster. A cluster that was recovered, restored or formed again counts as another one.`,
		Example: `  posthouse backup create monday.backup
  posthouse backup create /var/backups/posthouse --keep 7
  posthouse backup create - | age -r "$RECIPIENT" > monday.backup.age`,
		Args: cobra.ExactArgs(1),
	}
	force := cmd.Flags().Bool("force", false, "replace FILE if it exists")
	keep := cmd.Flags().Int("keep", 0, "treat FILE as a directory of backups, and keep only the newest `N` in it")
	cmd.MarkFlagsMutuallyExclusive("force", "keep")
	cmd.RunE = func(cmd *cobra.Command, args []string) (err error) {
		if !signal.Ignored(syscall.SIGHUP) { // Under nohup, SIGHUP is ignored, and catching it would undo that.
			ctx, stop := signal.NotifyContext(cmd.Context(), syscall.SIGHUP) // Cancel on SIGHUP, so that the partial file is removed.
			defer stop()
			cmd.SetContext(ctx)
		}
		var s backup.Summary
		// download starts a backup, and passes its header to store, along with a function that writes the whole backup.
		download := func(store func(backup.Header, func(io.Writer) error) error) error {
			stream, err := env.Admin.Backup(cmd.Context())
			if err != nil {
				return err
			}
			defer stream.Close()
			const incomplete = "the backup from %s is incomplete: %w"
			var head bytes.Buffer
			r, err := backup.NewReader(io.TeeReader(stream, &head))
			if err != nil {
				return fmt.Errorf(incomplete, env.Target.URL, err)
			}
			return store(r.Header, func(w io.Writer) error {
				if s, err = verifyBackup(cmd, io.TeeReader(io.MultiReader(&head, stream), w), "receiving"); err != nil {
					return fmt.Errorf(incomplete, env.Target.URL, err)
				}
				return nil
			})
		}
		receive := func(w io.Writer) error {
			return download(func(_ backup.Header, write func(io.Writer) error) error { return write(w) })
		}
		switch path := args[0]; {
		case *keep > 0:
			err = download(func(h backup.Header, write func(io.Writer) error) error {
				return directory(path).add(time.Now(), h.Formation.ID, *keep, cmd.ErrOrStderr(), write)
			})
		case cmd.Flags().Changed("keep"):
			err = exit.Usagef("--keep is %d; keep at least 1 backup", *keep)
		case path != "-":
			err = offline.WriteFile(path, *force, receive)
		case output.Terminal(env.Out.Stdout) != nil:
			err = exit.Usagef("standard output is a terminal; redirect it, or name a file")
		default:
			err = receive(env.Out.Stdout)
			env.Out.Stdout = cmd.ErrOrStderr()
		}
		if err != nil {
			return err
		}
		return output.Print(env.Out, s, printBackup)
	}
	return cmd
}

func newBackupVerify(env *command.Env) *cobra.Command {
	return &cobra.Command{
		Use:   "verify FILE",
		Short: "Check a backup and show what it contains",
		Long: `Read a whole backup from FILE, or from standard input if FILE is "-", and check its structure and checksums. The command
does not need a running cluster. If FILE is a directory that "backup create --keep" writes to, the command lists the backups
in it, and checks the newest.

Exits with 0 if the backup is intact, and with 1 if it is truncated, corrupt or from a newer version.`,
		Example: `  posthouse backup verify monday.backup
  age -d -i key.txt monday.backup.age | posthouse backup verify -`,
		Args:        cobra.ExactArgs(1),
		Annotations: map[string]string{command.Offline: "true"},
		RunE: func(cmd *cobra.Command, args []string) error {
			in, name, err := openBackup(cmd, args[0], false)
			if err != nil {
				return err
			}
			defer in.Close()
			s, err := verifyBackup(cmd, in, "verifying")
			if err == nil {
				err = s.CheckFeatureLevel()
			}
			if err != nil {
				return fmt.Errorf("%s: %w", name, err)
			}
			return output.Print(env.Out, s, printBackup)
		},
	}
}

// openBackup opens a file, the newest backup in a directory, or standard input for "-". name describes the input in error
// messages. ofOneCluster is as for directory.newest.
func openBackup(cmd *cobra.Command, path string, ofOneCluster bool) (in io.ReadCloser, name string, err error) {
	if path != "-" {
		if info, statErr := os.Stat(path); statErr == nil && info.IsDir() {
			if path, err = directory(path).newest(cmd.ErrOrStderr(), ofOneCluster); err != nil {
				return nil, "", err
			}
		}
		in, err = os.Open(path)
		return in, path, err
	}
	if output.Terminal(cmd.InOrStdin()) != nil {
		return nil, "", exit.Usagef("standard input is a terminal; redirect it, or name a file")
	}
	return io.NopCloser(output.Stdin(cmd)), "standard input", nil
}

// verifyBackup reads and checks a whole backup, and shows the progress under label.
func verifyBackup(cmd *cobra.Command, in io.Reader, label string) (backup.Summary, error) {
	r, err := backup.NewReader(in)
	if err != nil {
		return backup.Summary{}, err
	}
	if r.Header.Export != nil {
		return backup.Summary{}, backup.ErrShardExport
	}
	return verifyRest(cmd, r, label)
}

// verifyRest is like verifyBackup, for a backup whose header has already been read.
func verifyRest(cmd *cobra.Command, r *backup.Reader, label string) (backup.Summary, error) {
	const recordBytes = 48 // the approximate size of a message without its payload
	p := offline.NewProgress(cmd.ErrOrStderr(), label, int64(r.Header.MessageBytes+recordBytes*r.Header.Messages))
	defer p.Finish()
	return r.ReadAll(func(c backup.Chunk) error {
		p.Add(len(c.Data))
		return context.Cause(cmd.Context())
	})
}

func printBackup(w io.Writer, s backup.Summary) {
	t := output.NewTable(w, "Backup:", "complete and intact")
	t.Row("Cluster:", fmt.Sprintf("%s, %s, from node %s", s.Cluster, human.Plural(s.Shards, "shard"), s.Node))
	t.Row("Created:", s.Created.Format(time.RFC3339))
	t.Row("Version:", fmt.Sprintf("%s, feature level %d", s.Version, s.FeatureLevel))
	t.Row("Users:", human.Count(s.Users))
	t.Row("Subscriptions:", human.Count(s.Subscriptions)+", including queues, histories and recently deleted ones")
	t.Row("Messages:", fmt.Sprintf("%s (%s)", human.Count(s.Messages), output.Size(int64(s.MessageBytes))))
	t.Row("Size:", fmt.Sprintf("%s (%s uncompressed)", output.Size(s.Bytes), output.Size(s.DataBytes)))
	t.Row("SHA-256:", s.SHA256)
	t.Flush()
}
