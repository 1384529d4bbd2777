package cluster

import (
	"archive/zip"
	"fmt"
	"io"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/command"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/offline"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/output"
)

// newSupportBundle returns the support-bundle command. The command redacts nothing, because it requests only responses that
// contain no secrets and no messages.
func newSupportBundle(env *command.Env) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "support-bundle [FILE]",
		Short: "Collect diagnostics for a bug report",
		Long: `Write a zip archive with the status, settings, metrics, recent log and profiles of the members, and of any other nodes in
--api. The first file in the archive is conditions.txt. The command works without a quorum. If collecting an item fails or
exceeds --timeout, the command prints the failure, and lists it in missing.txt. Collecting settings, logs and profiles needs
the role administrator.

The archive contains no passwords, tokens, keys or message bodies. It does contain user names, hosts, addresses and selectors.`,
		Example: "  posthouse support-bundle\n  posthouse support-bundle outage.zip --timeout 5s",
		Args:    cobra.MaximumNArgs(1),
	}
	force := cmd.Flags().Bool("force", false, "replace FILE if it exists")
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		r := bundleReport{File: time.Now().UTC().Format("posthouse-support-20060102-150405.zip")}
		if len(args) == 1 {
			r.File = args[0]
		}
		err := offline.WriteFile(r.File, *force, func(w io.Writer) error {
			fmt.Fprintf(cmd.ErrOrStderr(), "collecting; a node that hangs is given %v\n", env.Timeout)
			b := &bundle{env: env, files: map[string][]byte{}, missing: map[string]error{}}
			if err := b.collect(cmd.Context()); err != nil {
				return err
			}
			r.Missing = []string{}
			for _, name := range slices.Sorted(maps.Keys(b.missing)) {
				r.Missing = append(r.Missing, fmt.Sprintf("%s: %v", name, b.missing[name]))
			}
			b.files["conditions.txt"] = b.conditions() // this name sorts first in the archive
			b.files["missing.txt"] = []byte(strings.Join(r.Missing, "\n"))
			return writeZip(w, b.files)
		})
		if err != nil {
			return err
		}
		return output.Print(env.Out, r, printBundleReport)
	}
	return cmd
}

type bundleReport struct {
	File    string   `json:"file"`
	Missing []string `json:"missing"`
}

func printBundleReport(w io.Writer, r bundleReport) {
	for _, line := range r.Missing {
		fmt.Fprintln(w, "missing", line)
	}
	fmt.Fprintln(w, "wrote", r.File)
}

func writeZip(w io.Writer, files map[string][]byte) error {
	archive := zip.NewWriter(w)
	for _, name := range slices.Sorted(maps.Keys(files)) {
		file, err := archive.CreateHeader(&zip.FileHeader{Name: name, Method: zip.Deflate, Modified: time.Now()})
		if err != nil {
			return err
		}
		if _, err := file.Write(files[name]); err != nil {
			return err
		}
	}
	return archive.Close()
}
