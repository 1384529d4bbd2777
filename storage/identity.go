package storage

import (
	"bytes"
	"crypto/rand"
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	iofs "io/fs"
	"time"

	"github.com/cespare/xxhash/v2"
	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/posthouse/posthouse/storage/internal/disk"
)

// Identity identifies a data directory. A node that starts with an empty directory counts as a new replica even if it keeps its
// name, because the old replica's votes and acknowledged entries are lost.
type Identity struct {
	Cluster string `json:"cluster"`
	Node    string `json:"node"`
	// Replica is a random ID that is chosen when the directory is created.
	Replica string `json:"replica"`
	// Epoch is incremented and synced at each Open. A directory that was reverted to an old copy reuses an epoch that peers have
	// already seen, so the peers can detect that acknowledged writes were lost.
	Epoch uint64 `json:"epoch"`
	// Incarnation increases at each Open, even if the clock was set back. The value is derived from the clock, so it normally
	// also increases when the directory is replaced by a new directory.
	Incarnation uint64 `json:"started"`
}

// identityFile is the stored form of Identity. The file has one line of JSON, readable by operators, and one line with
// its checksum.
type identityFile struct {
	Version int `json:"version"`
	Identity
	Created  time.Time `json:"created"`
	Complete bool      `json:"complete"` // the databases and other files have been created
	// FeatureLevel is the version of the data formats that a build must support to open the directory, or 0 for BaseFeatureLevel.
	FeatureLevel uint32 `json:"featureLevel,omitempty"`
}

// identityVersion is the format version of the whole data directory. A change would prevent rolling back an upgrade, so
// new formats get a feature level instead.
const identityVersion = 4

const remedyNewReplica = "move the whole data directory away and start again; " +
	"the node rejoins as a new replica and copies the data from its peers"

func newIdentity(cfg Config) identityFile {
	var id [16]byte
	rand.Read(id[:])
	return identityFile{
		Version: identityVersion, Created: time.Now().UTC().Truncate(time.Second),
		Cluster: cfg.Cluster, Node: cfg.Node, Replica: hex.EncodeToString(id[:]),
	}
}

// start advances the epoch and the incarnation.
func (f *identityFile) start(now time.Time) {
	f.Epoch++
	f.Incarnation = max(uint64(now.UnixNano()), f.Incarnation+1)
}

func (f identityFile) write(fs vfs.FS, dir string) error {
	line, err := json.Marshal(f)
	if err != nil {
		return err
	}
	return replaceFile(fs, dir, disk.Identity, fmt.Appendf(line, "\n%016x\n", xxhash.Sum64(line)))
}

// readIdentity returns ErrNotFound if the file does not exist.
func readIdentity(fs vfs.FS, dir string) (f identityFile, err error) {
	path := fs.PathJoin(dir, disk.Identity)
	b, err := readFile(fs, path)
	if isNotExist(err) {
		return f, ErrNotFound
	}
	if err != nil {
		return f, err
	}
	line, sum, _ := bytes.Cut(b, []byte{'\n'})
	if string(sum) != fmt.Sprintf("%016x\n", xxhash.Sum64(line)) {
		return f, &CorruptError{Path: path, Remedy: remedyNewReplica, Err: errChecksum}
	}
	if err := json.Unmarshal(line, &f); err != nil {
		return f, &CorruptError{Path: path, Remedy: remedyNewReplica, Err: err}
	}
	if f.Version > identityVersion {
		return f, fmt.Errorf("%w: %s has format version %d, and this version reads %d", ErrNewer, path, f.Version, identityVersion)
	}
	if f.Version != identityVersion {
		return f, fmt.Errorf("%s has format version %d, but this program reads only version %d; run the version that wrote it",
			path, f.Version, identityVersion)
	}
	return f, nil
}

// matches returns ErrIdentity unless the directory belongs to the node in cfg.
func (f identityFile) matches(cfg Config) error {
	if f.Cluster != cfg.Cluster || f.Node != cfg.Node {
		return fmt.Errorf("%w: %s belongs to node %q of cluster %q, not to node %q of cluster %q",
			ErrIdentity, cfg.Dir, f.Node, f.Cluster, cfg.Node, cfg.Cluster)
	}
	return nil
}

func isNotExist(err error) bool { return errors.Is(err, iofs.ErrNotExist) }
