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
	"github.com/posthouse/posthouse/cmd/posthouse/internal/human"
	"github.com/posthouse/posthouse/waypoint/backup"
)

// directory is the path of a directory that holds a series of backups. The backups' names sort in the order in which they were
// written. Files with other names are left alone.
//
// The backups may come from several clusters, even under one name: a cluster that loses its volumes forms again, empty. So clusters
// are told apart by the ID of their formation, and a backup never displaces that of another cluster.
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

// add writes a backup of a formation, and keeps only the given number of that formation's newest backups. An older backup makes way
// for the new one only after the write has succeeded. add tells log about the backups of other formations.
func (d directory) add(now time.Time, formation string, keep int, log io.Writer, write func(io.Writer) error) error {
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
	if _, err := d.prune(formation, keep); err != nil {
		return err
	}
	earlier, err := d.list(completeName)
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
	others, err := d.prune(formation, keep)
	for _, path := range others {
		fmt.Fprintf(log, "warning: keeping %s, which is unreadable, or from another cluster or from before a recovery or restore; "+
			"delete it when you no longer need it\n", path)
	}
	return err
}

// prune deletes all but the newest keep backups of a formation, and returns the paths of the backups that are not of that formation.
func (d directory) prune(formation string, keep int) (others []string, err error) {
	paths, err := d.list(completeName)
	var own []string
	for _, path := range paths {
		if h, err := readHeader(path); err == nil && h.Formation.ID == formation {
			own = append(own, path)
		} else {
			others = append(others, path)
		}
	}
	return others, errors.Join(err, removeFiles(own[:max(len(own)-keep, 0)]))
}

func readHeader(path string) (backup.Header, error) {
	f, err := os.Open(path)
	if err != nil {
		return backup.Header{}, err
	}
	defer f.Close()
	r, err := backup.NewReader(f)
	if err != nil {
		return backup.Header{}, err
	}
	return r.Header, nil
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
// command. If ofOneCluster is set, newest fails rather than choose between clusters.
func (d directory) newest(log io.Writer, ofOneCluster bool) (string, error) {
	paths, err := d.list(completeName)
	if err != nil {
		return "", err
	}
	if len(paths) == 0 {
		return "", fmt.Errorf("the directory %s has no backup from `posthouse backup create --keep`; name a file", d)
	}
	listing, formations := "", map[string]bool{}
	for _, path := range paths {
		h, err := readHeader(path)
		if err != nil {
			listing += fmt.Sprintf("\n  %s (%v)", path, err)
			continue
		}
		formations[h.Formation.ID] = true
		listing += fmt.Sprintf("\n  %s (cluster %s, formation %.8s, %s)",
			path, human.Escape(h.Cluster), human.Escape(h.Formation.ID), human.Plural(h.Messages, "message"))
	}
	if ofOneCluster && len(formations) > 1 {
		return "", fmt.Errorf("the directory has backups of several clusters, or of one that has formed again; name one of these files:%s", listing)
	}
	fmt.Fprintln(log, "Using the last of these backups:"+listing)
	return paths[len(paths)-1], nil
}

func removeFiles(paths []string) (err error) {
	for _, path := range paths {
		err = errors.Join(err, os.Remove(path))
	}
	return err
}
