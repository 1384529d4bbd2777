package backup_test

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"log"

	"github.com/posthouse/posthouse/storage"
	"github.com/posthouse/posthouse/storage/storagetest"
	"github.com/posthouse/posthouse/waypoint/backup"
)

// Verify a backup, and a copy of it that has lost its last byte.
func ExampleReader() {
	verify := func(stream io.Reader) (backup.Summary, error) {
		r, err := backup.NewReader(stream)
		if err != nil {
			return backup.Summary{}, err
		}
		// A valid header proves nothing about the rest, so read to the end.
		return r.ReadAll(func(backup.Chunk) error { return nil })
	}

	whole := fakeBackup() // a real one comes from admin.Client.Backup, or from a file
	for _, data := range [][]byte{whole, whole[:len(whole)-1]} {
		summary, err := verify(bytes.NewReader(data))
		switch {
		case errors.Is(err, backup.ErrTruncated):
			fmt.Println("truncated")
		case err != nil:
			log.Fatal(err)
		default:
			fmt.Println("intact: cluster", summary.Cluster, "with", summary.Shards, "shards")
		}
	}
	// Output:
	// intact: cluster production with 3 shards
	// truncated
}

// fakeBackup returns the backup of an empty store.
func fakeBackup() []byte {
	check := func(err error) {
		if err != nil {
			log.Fatal(err)
		}
	}
	ctx := context.Background()
	header := backup.Header{Cluster: "production", Node: "a", Shards: 3}
	store, err := storage.Open(ctx, storage.Config{
		Dir: "data", FS: storagetest.New().Handle(), Cluster: header.Cluster, Node: header.Node, Reserve: -1,
		Fatal: func(msg string, err error) { log.Fatal(msg, ": ", err) },
	})
	check(err)
	defer store.Close()

	var out bytes.Buffer
	w, err := backup.NewWriter(&out, header)
	check(err)
	for group := range header.Shards + 1 { // group 0 is meta
		state, err := store.State(group)
		check(err)
		export, err := state.Export(ctx)
		check(err)
		check(w.Group(group, export.Header()))
		chunk, _, err := export.Chunk(0) // an empty group has only one
		check(err)
		check(w.Chunk(chunk))
		check(export.Close())
	}
	check(w.Finish())
	return out.Bytes()
}
