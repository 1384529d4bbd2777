// Package backup has the commands that create, verify and restore backups. Only create connects to a node.
package backup

import (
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
		Long: `A backup holds a cluster's users, policy, subscriptions, queues, cursors and messages as they were at one instant.
It is not encrypted, so protect it like the data directories.`,
		Example: `  posthouse backup create monday.backup
  posthouse backup verify monday.backup
  posthouse backup restore monday.backup --config node-a.yaml`,
	}, newBackupCreate(env), newBackupVerify(env), newBackupRestore(env))
}

func newBackupCreate(env *command.Env) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "create FILE",
		Short: "Write a backup of the running cluster",
		Long: `Stream a backup from the member at --api to FILE, or to standard output if FILE is "-", and verify it on the way.
It holds every message that was accepted before the command began and is still unacknowledged. The cluster keeps
serving; it pauses briefly at the start. The command needs the role backup or administrator, and a quorum in every shard.
Any member will do: it reads the shards that it does not store from their leaders.

FILE appears only when the backup is complete and synced, and only its owner can read it. With "-", the summary goes to
standard error, and only the exit code shows whether the output is complete. --timeout bounds each wait for data, not
the whole backup.

Until then the data is in a hidden file beside FILE, .FILE.*.partial, which remains only after SIGKILL or a crash. If
FILE is a symbolic link, --force replaces its target. For a device or a named pipe, use "-" and redirect the output.

With --keep N, FILE is a directory for this cluster's backups, and the new one is named posthouse-TIME.backup. Once it is
complete, the oldest are deleted so that N remain. Backups beyond N and partial files are deleted first, so run one
command at a time.`,
		Example: `  posthouse backup create monday.backup
  posthouse backup create /var/backups/posthouse --keep 7
  posthouse backup create - | age -r "$RECIPIENT" > monday.backup.age`,
		Args: cobra.ExactArgs(1),
	}
	force := cmd.Flags().Bool("force", false, "replace FILE if it exists")
	keep := cmd.Flags().Int("keep", 0, "add the backup to the directory FILE, and keep the newest `N` there")
	cmd.MarkFlagsMutuallyExclusive("force", "keep")
	cmd.RunE = func(cmd *cobra.Command, args []string) (err error) {
		if !signal.Ignored(syscall.SIGHUP) { // as under nohup
			ctx, stop := signal.NotifyContext(cmd.Context(), syscall.SIGHUP) // so that the partial file is removed
			defer stop()
			cmd.SetContext(ctx)
		}
		var s backup.Summary
		receive := func(w io.Writer) error {
			stream, err := env.Admin.Backup(cmd.Context())
			if err != nil {
				return err
			}
			defer stream.Close()
			if s, err = verifyBackup(cmd, io.TeeReader(stream, w), "receiving"); err != nil {
				return fmt.Errorf("the backup from %s is incomplete: %w", env.Target.URL, err)
			}
			return nil
		}
		switch path := args[0]; {
		case *keep > 0:
			err = directory(path).add(time.Now(), *keep, receive)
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
		Short: "Check a backup and show what it holds",
		Long: `Read a whole backup from FILE, or from standard input if FILE is "-", and check its structure and checksums.
The command needs no cluster. If FILE is a directory of "backup create --keep", it lists the backups and reads the newest.

Exit codes: 0 intact, 1 truncated, corrupt or from a newer version.`,
		Example: `  posthouse backup verify monday.backup
  age -d -i key.txt monday.backup.age | posthouse backup verify -`,
		Args:        cobra.ExactArgs(1),
		Annotations: map[string]string{command.Offline: "true"},
		RunE: func(cmd *cobra.Command, args []string) error {
			in, name, err := openBackup(cmd, args[0])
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

// openBackup opens a file, the newest backup in a directory, or standard input for "-", and returns its name for messages.
func openBackup(cmd *cobra.Command, path string) (in io.ReadCloser, name string, err error) {
	if path != "-" {
		if info, statErr := os.Stat(path); statErr == nil && info.IsDir() {
			if path, err = directory(path).newest(cmd.ErrOrStderr()); err != nil {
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

// verifyBackup reads a whole backup, and shows its progress under label.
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

// verifyRest is verifyBackup after the header.
func verifyRest(cmd *cobra.Command, r *backup.Reader, label string) (backup.Summary, error) {
	const recordBytes = 48 // about what a message takes besides its payload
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
