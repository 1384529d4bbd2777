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

// directory holds a series of backups, whose names sort by time. Files with other names are left alone.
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

// add writes a backup, and only then deletes the oldest ones, so that keep remain.
func (d directory) add(now time.Time, keep int, write func(io.Writer) error) error {
	// A killed command leaves a partial file, which may occupy the space that this backup needs.
	partial, err := d.list(partialName)
	if err != nil {
		return err
	}
	if err := removeFiles(partial); err != nil {
		return err
	}
	// The list excludes the new backup, so that it stays even if the clock has gone back.
	earlier, err := d.list(completeName)
	if err != nil {
		return err
	}
	if err := offline.WriteFile(filepath.Join(string(d), now.UTC().Format(nameLayout)), false, write); err != nil {
		return err
	}
	surplus := max(len(earlier)+1-keep, 0)
	return removeFiles(earlier[:surplus])
}

// newest returns the path of the newest backup. It lists all backups to log, because the image has no ls.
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
