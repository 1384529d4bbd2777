package disk

import (
	"path"
	"slices"
	"strings"
)

// Names of the files and directories in a data directory.
const (
	LogDir     = "log"        // segments of all groups' logs
	StateDir   = "state"      // database of all groups' states
	StagingDir = "staging"    // files of unfinished imports of a group's state
	Identity   = "identity"   // the directory's cluster, node and replica
	Watermarks = "watermarks" // lower bounds on the synced data
	Votes      = "votes"      // terms and votes of all groups
	Reserve    = "reserve"    // deleted to free space when the disk is full
	Restoring  = "restoring"  // exists while a restore from a backup is incomplete
	Damaged    = "damaged"    // in the log or state directory: a record of fatal corruption
	Temporary  = ".tmp"       // suffix of incomplete files and directories

	SegmentSuffix = ".seg" // suffix of a segment file
	SegmentList   = "list" // extension of a log's list of segments
	Tail          = "tail" // extension of the file that records how far a log's newest entries are synced
)

// Class is the purpose of a file. Tests inject faults by class, and the metrics report sync times by class.
type Class int

const (
	Other       Class = iota // directories, locks and everything else
	Segment                  // entries of a log
	StateTable               // tables of the state database
	Manifest                 // segment lists, and the database's manifest, markers and options
	Small                    // identity, watermarks, votes and damage record
	Staging                  // unfinished imports
	ReserveFile              // the reserve file
	NumClasses
)

var classNames = [NumClasses]string{"other", "segment", "state-table", "manifest", "small", "staging", "reserve"}

func (c Class) String() string {
	if c < 0 || c >= NumClasses {
		return "unknown"
	}
	return classNames[c]
}

// ParseClass is the inverse of String.
func ParseClass(s string) (Class, bool) {
	i := slices.Index(classNames[:], s)
	return Class(max(i, 0)), i >= 0
}

// ClassOf classifies a file of a data directory by its path.
func ClassOf(p string) Class {
	dir, base := path.Split(path.Clean(p))
	parent := path.Base(dir)
	in := func(name string) bool { return parent == name || parent == name+Temporary }
	switch {
	case strings.Contains(dir, "/"+StagingDir+"/"):
		return Staging
	case named(base, Damaged):
		return Small
	case in(LogDir):
		return classInLog(base)
	case in(StateDir):
		return classInDatabase(base)
	case named(base, Identity), named(base, Watermarks), named(base, Votes):
		return Small
	case named(base, Reserve):
		return ReserveFile
	}
	return Other
}

func classInLog(base string) Class {
	switch _, suffix, _ := strings.Cut(base, "."); {
	case strings.HasSuffix(base, SegmentSuffix):
		return Segment
	case named(suffix, SegmentList):
		return Manifest
	case suffix == Tail, named(suffix, Damaged):
		return Small
	}
	return Other
}

func classInDatabase(base string) Class {
	switch {
	case strings.HasSuffix(base, ".sst"):
		return StateTable
	case strings.HasPrefix(base, "MANIFEST-"), strings.HasPrefix(base, "OPTIONS-"),
		strings.HasPrefix(base, "marker."), strings.HasSuffix(base, ".dbtmp"),
		strings.HasSuffix(base, ".log"): // Pebble's write-ahead log, which stays empty
		return Manifest
	}
	return Other
}

func named(base, name string) bool { return base == name || base == name+Temporary }
