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

// Short keys are slow to hash for their size, so their number sets the pace. The pace must not change the result.
func TestHashPacesShortKeys(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const keys, keysPerSecond = 20_000, 4_000
		cfg := testConfig(vfs.NewMem(), "data")
		cfg.ScrubRate = keysPerSecond * minKeyCost
		s := openTest(t, cfg)
		defer s.Close()
		st := stateOf(t, s, 1)
		b := st.NewBatch()
		defer b.Close()
		var records []byte
		for i := range keys {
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
		got, err := export.Hash(t.Context(), func(n int64) { read = n })
		must(t, err)

		if took := time.Since(start); took < 4*time.Second || took > 6*time.Second {
			t.Errorf("%d keys at %d per second took %v", keys, keysPerSecond, took)
		}
		sum := sha256.Sum256(records)
		if want := hex.EncodeToString(sum[:hashLen]); got != want {
			t.Errorf("the hash is %s, want %s", got, want)
		}
		if read != int64(len(records)) {
			t.Errorf("the progress ended at %d bytes, want %d", read, len(records))
		}
	})
}
