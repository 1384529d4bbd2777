// Package backup reads and writes the format of a Posthouse backup.
//
// A backup is one stream, which is written and read without seeking. Numbers are big endian.
//
//	magic "PHBACKUP" | format version u32
//	header record
//	for each group from 0 (meta) to the number of shards: a group record, and one or more chunk records
//	trailer record
//
// A record is kind u8 | length u32 | body | CRC-32C of the first three fields. The bodies are:
//
//	header   Header, as JSON
//	group    group u32 | storage.Header of the group's export
//	chunk    a chunk of that export, as a Zstandard frame
//	trailer  SHA-256 of all bytes before the record
//	abort    the reason why the writer stopped; an abort record can replace any record
//
// A shard export has the same format, but holds only the groups of one stopped member, which Header.Export lists.
//
// The CRC locates damage, and stops the reader from acting on a damaged header. The SHA-256 detects records that are missing,
// reordered or from another backup. Neither checksum is keyed, so neither detects deliberate changes.
package backup

import (
	"errors"
	"fmt"
	"hash/crc32"
	"iter"
	"slices"
	"time"

	"github.com/posthouse/posthouse/raft"
	"github.com/posthouse/posthouse/storage"
)

const (
	magic = "PHBACKUP"
	// Version is the format version that this package reads and writes.
	Version = 1

	recordHeadLen = 1 + 4
	maxSmallBody  = 64 << 10 // for all records except the header and chunks
	maxHeader     = 1 << 20  // large, because a shard export's header describes each group
	// maxChunk applies both before and after compression. A chunk normally has about 1 MiB, but grows to hold a single larger
	// value.
	maxChunk = 64 << 20
)

type recordKind byte

const (
	kindHeader  recordKind = 'H'
	kindGroup   recordKind = 'G'
	kindChunk   recordKind = 'C'
	kindTrailer recordKind = 'T'
	kindAbort   recordKind = 'A'
)

var castagnoli = crc32.MakeTable(crc32.Castagnoli)

// Errors that a Reader returns. Match them with errors.Is.
var (
	ErrNotBackup   = errors.New("not a Posthouse backup")
	ErrTruncated   = errors.New("the backup is truncated")
	ErrCorrupt     = errors.New("the backup is corrupt")
	ErrNewer       = errors.New("the backup needs a newer version of Posthouse")
	ErrShardExport = errors.New("the file is not a backup, but holds the shards of one member, for `posthouse cluster recover --import`")
	ErrAborted     = errors.New("the node aborted the backup")
)

// Header describes a backup. The counts are only informational. They are taken just after the snapshot, so under load they differ
// slightly from the contents.
type Header struct {
	Cluster      string    `json:"cluster"`
	Node         string    `json:"node"`    // the member that wrote the backup
	Created      time.Time `json:"created"` // everything that was accepted before this time is included
	Version      string    `json:"version"` // the version of Posthouse that wrote the backup
	FeatureLevel uint32    `json:"featureLevel"`
	Shards       uint32    `json:"shards"`
	// Formation identifies the cluster that was backed up, so that a restored cluster can recognize and fence the old members.
	Formation raft.Formation `json:"formation"`

	Users         int `json:"users"`
	Subscriptions int `json:"subscriptions"` // including queues and histories
	// A message counts once for each combination of address (or pattern) and selector that stores the message.
	Messages     uint64 `json:"messages"`
	MessageBytes uint64 `json:"messageBytes"`

	// Export is set only in a shard export. A shard export has no counts, and can be used for a recovery, but not for a restore.
	Export *ShardExport `json:"shardExport,omitempty"`
}

// ShardExport describes the groups that were exported from a stopped member's directory, for a recovery elsewhere.
type ShardExport struct {
	Groups    []uint32       `json:"groups"` // in the order of the stream
	Inventory raft.Inventory `json:"inventory"`
}

// groups yields the IDs of the groups in the stream.
func (h Header) groups() iter.Seq[uint32] {
	if h.Export != nil {
		return slices.Values(h.Export.Groups)
	}
	return func(yield func(uint32) bool) {
		for id := range uint64(h.Shards) + 1 {
			if !yield(uint32(id)) {
				return
			}
		}
	}
}

// CheckFeatureLevel returns an error that wraps ErrNewer if this build cannot run the cluster in the backup.
func (h Header) CheckFeatureLevel() error {
	if h.FeatureLevel > storage.FeatureLevel {
		return fmt.Errorf("%w: it has feature level %d, but this version supports up to %d; use a version that supports "+
			"level %[2]d, such as the build of Posthouse %.100[4]q that wrote it",
			ErrNewer, h.FeatureLevel, storage.FeatureLevel, h.Version)
	}
	return nil
}

// Summary describes a backup that has been read to its end.
type Summary struct {
	Header
	Bytes     int64  `json:"bytes"`     // size of the stream
	DataBytes int64  `json:"dataBytes"` // size of the chunks without compression
	SHA256    string `json:"sha256"`    // of the whole stream, as sha256sum prints it
}
