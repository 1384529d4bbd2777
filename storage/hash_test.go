package storage

import (
	"crypto/sha256"
	"encoding/hex"
	"fmt"
	"testing"
	"testing/synctest"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"
)

// fixedSpace is a file system that always reports the same free space.
type fixedSpace struct {
	vfs.FS
	free uint64
}

func (fs fixedSpace) GetDiskUsage(string) (vfs.DiskUsage, error) {
	const total = 1 << 30
	return vfs.DiskUsage{AvailBytes: fs.free, TotalBytes: total, UsedBytes: total - fs.free}, nil
}

// Short keys are slow to hash for their size, so their number sets the pace, unless disk space is low.
func TestHashPacesShortKeys(t *testing.T) {
	const keys, keysPerSecond = 20_000, 4_000
	for _, c := range []struct {
		disk        string
		free        uint64
		least, most time.Duration
	}{
		{"with space", 1 << 29, 4 * time.Second, 6 * time.Second},
		{"low on space", 3 << 19, 0, time.Second},
	} {
		t.Run(c.disk, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				cfg := testConfig(fixedSpace{vfs.NewMem(), c.free}, "data")
				cfg.ScrubRate = keysPerSecond * minKeyCost
				if took := hashShortKeys(t, cfg, keys); took < c.least || took > c.most {
					t.Errorf("the hash took %v, want %v to %v", took, c.least, c.most)
				}
			})
		})
	}
}

// hashShortKeys hashes a state with n short keys, checks the result, and returns how long that took.
func hashShortKeys(t *testing.T, cfg Config, n int) time.Duration {
	s := openTest(t, cfg)
	defer s.Close()
	st := stateOf(t, s, 1)
	b := st.NewBatch()
	defer b.Close()
	var records []byte
	for i := range n {
		key := fmt.Sprintf("%05d", i)
		b.Set([]byte(key), []byte("v"))
		records = append(records, "\x05"+key+"\x01v"...)
	}
	must(t, b.Commit(1))
	export, err := st.StartExport()
	must(t, err)
	defer export.Close()

	start := time.Now()
	var read int64
	got, err := export.Hash(t.Context(), func(bytes int64) { read = bytes })
	must(t, err)

	sum := sha256.Sum256(records)
	if want := hex.EncodeToString(sum[:hashLen]); got != want {
		t.Errorf("the hash is %s, want %s", got, want)
	}
	if read != int64(len(records)) {
		t.Errorf("the progress ended at %d bytes, want %d", read, len(records))
	}
	return time.Since(start)
}
