package backup

import (
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"regexp"
	"time"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/offline"
)

// directory is the path of a directory that holds a series of backups. The backups' names sort in the order in which they were
// written. Files with other names are left alone.
type directory string

const nameLayout = "posthouse-20060102T150405Z.backup"

var (
	completeName = regexp.MustCompile(`^posthouse-\d{8}T\d{6}Z\.backup$`)
	partialName  = regexp.MustCompile(`^\.posthouse-\d{8}T\d{6}Z\.backup\.\d+\.partial$`)
)

// list returns the paths of the files whose names match, oldest first.
func (d directory) list(name *regexp.Regexp) (paths []string, err error) {
	entries, err := os.ReadDir(string(d))
	if err != nil {
		return nil, fmt.Errorf("read the directory of backups: %w", err)
	}
	for _, entry := range entries {
		if name.MatchString(entry.Name()) {
			paths = append(paths, filepath.Join(string(d), entry.Name()))
		}
	}
	return paths, nil
}

// add writes a backup, and keeps only the given number of newest backups. An older backup makes way for the new one only after
// the write has succeeded.
func (d directory) add(now time.Time, keep int, write func(io.Writer) error) error {
	// A killed command leaves a partial file, which may occupy the space that this backup needs.
	partial, err := d.list(partialName)
	if err != nil {
		return err
	}
	if err := removeFiles(partial); err != nil {
		return err
	}
	// Prune before writing too. If the volume is full, the operator can then make room by running the command with a lower
	// --keep.
	earlier, err := d.prune(keep)
	if err != nil {
		return err
	}
	name, err := nextName(now, earlier)
	if err != nil {
		return err
	}
	if err := offline.WriteFile(filepath.Join(string(d), name), false, write); err != nil {
		return err
	}
	_, err = d.prune(keep)
	return err
}

// prune deletes all but the newest keep backups, and returns the paths of the remaining backups.
func (d directory) prune(keep int) ([]string, error) {
	paths, err := d.list(completeName)
	if err != nil {
		return nil, err
	}
	surplus := max(len(paths)-keep, 0)
	return paths[surplus:], removeFiles(paths[:surplus])
}

// nextName returns a name that sorts after the earlier backups, even if a clock is or was wrong.
func nextName(now time.Time, earlier []string) (string, error) {
	if len(earlier) > 0 {
		path := earlier[len(earlier)-1]
		last, err := time.Parse(nameLayout, filepath.Base(path))
		if err != nil {
			return "", fmt.Errorf("the name of %s has an invalid time; rename the file", path)
		}
		if next := last.Add(time.Second); next.After(now) {
			now = next
		}
	}
	return now.UTC().Format(nameLayout), nil
}

// newest returns the path of the newest backup. It also prints the paths of all backups, because the container image has no ls
// command.
func (d directory) newest(log io.Writer) (string, error) {
	paths, err := d.list(completeName)
	if err != nil {
		return "", err
	}
	if len(paths) == 0 {
		return "", fmt.Errorf("the directory %s has no backup from `posthouse backup create --keep`; name a file", d)
	}
	fmt.Fprintln(log, "Using the last of these backups:")
	for _, path := range paths {
		fmt.Fprintln(log, " ", path)
	}
	return paths[len(paths)-1], nil
}

func removeFiles(paths []string) (err error) {
	for _, path := range paths {
		err = errors.Join(err, os.Remove(path))
	}
	return err
}
