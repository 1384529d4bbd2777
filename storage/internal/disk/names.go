package disk

import (
	"path"
	"slices"
	"strings"
)

// Names of the files and directories in a data directory.
const (
	LogDir     = "log"        // database of all groups' logs
	StateDir   = "state"      // database of all groups' states
	StagingDir = "staging"    // unfinished imports
	Identity   = "identity"   // the directory's cluster, node and replica
	Watermarks = "watermarks" // lower bounds on the synced data
	Votes      = "votes"      // terms and votes of all groups
	Reserve    = "reserve"    // deleted to free space when the disk is full
	Damaged    = "damaged"    // in a database's directory: a record of fatal corruption
	Temporary  = ".tmp"       // suffix of incomplete files and directories
)

// Class is the purpose of a file. Faults are injected and syncs are timed by class.
type Class int

const (
	Other       Class = iota // directories, locks and everything else
	LogWAL                   // write-ahead log of the log database
	LogTable                 // tables of the log database
	StateTable               // tables of the state database
	Manifest                 // a database's manifest, markers and options
	Small                    // identity, watermarks, votes and damage record
	Staging                  // unfinished imports
	ReserveFile              // the reserve file
	NumClasses
)

var classNames = [NumClasses]string{"other", "log-wal", "log-table", "state-table", "manifest", "small", "staging", "reserve"}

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
	case in(LogDir) || in(StateDir):
		return classInDatabase(base, in(LogDir))
	case named(base, Identity), named(base, Watermarks), named(base, Votes):
		return Small
	case named(base, Reserve):
		return ReserveFile
	}
	return Other
}

func classInDatabase(base string, log bool) Class {
	switch {
	case strings.HasSuffix(base, ".log"):
		return LogWAL
	case strings.HasSuffix(base, ".sst"), strings.HasSuffix(base, ".blob"):
		if log {
			return LogTable
		}
		return StateTable
	case strings.HasPrefix(base, "MANIFEST-"), strings.HasPrefix(base, "OPTIONS-"),
		strings.HasPrefix(base, "marker."), strings.HasSuffix(base, ".dbtmp"):
		return Manifest
	}
	return Other
}

func named(base, name string) bool { return base == name || base == name+Temporary }
