package storagetest

import (
	"encoding/binary"

	"github.com/cockroachdb/pebble/v2"
)

// Pebble is a bare Pebble database on the real disk, as a baseline for benchmarks. It is not safe for concurrent use.
type Pebble struct {
	db   *pebble.DB
	next uint64
}

// OpenPebble creates a database in dir, with the default memtable size of a Store.
func OpenPebble(dir string) (*Pebble, error) {
	db, err := pebble.Open(dir, &pebble.Options{MemTableSize: 16 << 20, FormatMajorVersion: pebble.FormatNewest, Logger: quiet{}})
	return &Pebble{db: db}, err
}

// Commit writes value under the next sequential key, and syncs if synced is set.
func (p *Pebble) Commit(value []byte, synced bool) error {
	p.next++
	b := p.db.NewBatch()
	defer b.Close()
	if err := b.Set(binary.BigEndian.AppendUint64(nil, p.next), value, nil); err != nil {
		return err
	}
	return b.Commit(&pebble.WriteOptions{Sync: synced})
}

// Close closes the database.
func (p *Pebble) Close() error { return p.db.Close() }

type quiet struct{}

func (quiet) Infof(string, ...any)           {}
func (quiet) Errorf(string, ...any)          {}
func (quiet) Fatalf(format string, _ ...any) { panic("pebble: " + format) }
