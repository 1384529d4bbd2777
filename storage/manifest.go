package storage

import (
	"errors"
	"fmt"
	"io"
	"strconv"
	"strings"

	dbrecord "github.com/cockroachdb/pebble/v2/record"
	"github.com/cockroachdb/pebble/v2/vfs"
)

// Prefixes of the names of Pebble's files. A marker is an empty file whose name holds a value.
const (
	manifestPrefix = "MANIFEST-"
	manifestMarker = "marker.manifest."
	formatMarker   = "marker.format-version."
)

func isManifest(base string) bool { return strings.HasPrefix(base, manifestPrefix) }

// verifyManifest returns an error if the manifest (Pebble's list of the database's tables) in dir has lost synced data. m gives
// the manifest's name and synced length as last recorded. Pebble itself reads a manifest only up to the first damaged record, and
// would silently revert to an old version of the database and delete the newer tables.
func verifyManifest(fs vfs.FS, dir string, m manifestWatermark) error {
	name, err := currentManifest(fs, dir)
	if err != nil {
		return err
	}
	path := fs.PathJoin(dir, name)
	if name != m.name {
		if manifestNumber(name) < manifestNumber(m.name) {
			return fmt.Errorf("%s is older than %s, which was in use before", path, m.name)
		}
		return nil // the manifest is newer than m, so its synced length is unknown
	}
	f, err := fs.Open(path)
	if err != nil {
		return err
	}
	err = readRecords(f, m.size)
	if err != nil {
		err = fmt.Errorf("%s: %w", path, err)
	}
	return errors.Join(err, f.Close())
}

// recordPadding is the maximum padding at the end of a block in Pebble's record format.
const recordPadding = 6

// readRecords verifies that the first size bytes consist of complete records.
func readRecords(f io.Reader, size int64) error {
	r := dbrecord.NewReader(f, 0)
	// Read until the complete records cover the synced length, apart from any padding.
	for whole := int64(0); whole+recordPadding < size; whole = r.Offset() {
		rec, err := r.Next()
		if err == nil {
			_, err = io.Copy(io.Discard, rec)
		}
		if err != nil {
			return fmt.Errorf("damaged after byte %d of %d synced bytes: %w", whole, size, err)
		}
	}
	return nil
}

// currentManifest returns the manifest named by the newest marker file, marker.manifest.<iteration>.<name>.
func currentManifest(fs vfs.FS, dir string) (string, error) {
	names, err := fs.List(dir)
	if err != nil {
		return "", err
	}
	if current := markedManifest(names); current != "" {
		return current, nil
	}
	return "", fmt.Errorf("%s: the manifest marker file is missing", dir)
}

// markedManifest is like currentManifest for the names in a directory. It returns "" if there is no marker.
func markedManifest(names []string) (current string) {
	var newest uint64
	for _, name := range names {
		suffix, ok := strings.CutPrefix(name, manifestMarker)
		if !ok {
			continue
		}
		iteration, value, _ := strings.Cut(suffix, ".")
		if n, err := strconv.ParseUint(iteration, 10, 64); err == nil && (current == "" || n > newest) {
			current, newest = value, n
		}
	}
	return current
}

func manifestNumber(name string) uint64 {
	n, err := strconv.ParseUint(strings.TrimPrefix(name, manifestPrefix), 10, 64)
	if err != nil {
		return 0
	}
	return n
}
