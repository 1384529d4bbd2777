package main

import (
	"context"
	"fmt"
	"io"
	"log/slog"
	"net"
	"os"
	"path/filepath"

	"github.com/posthouse/posthouse/storage"
	"github.com/posthouse/posthouse/storage/storagetest"
	"github.com/posthouse/posthouse/test/harness/payload"
)

// fsync measures synced writes of 4 KiB.
func fsync(e *environment) (result, error) {
	f, err := os.Create(filepath.Join(e.dir, "fsync"))
	if err != nil {
		return result{}, err
	}
	defer f.Close()
	block := make([]byte, 4096)
	return e.timedEach(1, func(int) error {
		if _, err := f.Write(block); err != nil {
			return err
		}
		return f.Sync()
	})
}

// loopback measures a round trip over TCP.
func loopback(e *environment) (result, error) {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		return result{}, err
	}
	defer l.Close()
	go func() {
		if c, err := l.Accept(); err == nil {
			io.Copy(c, c)
			c.Close()
		}
	}()
	c, err := net.Dial("tcp", l.Addr().String())
	if err != nil {
		return result{}, err
	}
	defer c.Close()
	b := make([]byte, 128)
	return e.timedEach(1, func(int) error {
		if _, err := c.Write(b); err != nil {
			return err
		}
		_, err := io.ReadFull(c, b)
		return err
	})
}

// pebbleCommit measures plain Pebble batches of one value.
func pebbleCommit(size int, synced bool) func(*environment) (result, error) {
	return func(e *environment) (result, error) {
		dir, err := os.MkdirTemp(e.dir, "pebble-")
		if err != nil {
			return result{}, err
		}
		db, err := storagetest.OpenPebble(dir)
		if err != nil {
			return result{}, err
		}
		defer db.Close()
		value := cycle(payload.JSON(size))
		return e.timedEach(1, func(int) error { return db.Commit(value(), synced) })
	}
}

// logAppend measures synced appends of one entry to the Raft log.
func logAppend(size int) func(*environment) (result, error) {
	return func(e *environment) (result, error) {
		dir, err := os.MkdirTemp(e.dir, "log-")
		if err != nil {
			return result{}, err
		}
		s, err := storage.Open(context.Background(), storage.Config{Dir: dir, Cluster: "bench", Node: "bench", Logger: slog.New(slog.DiscardHandler),
			Fatal: func(msg string, err error) { panic(fmt.Sprint(msg, err)) }})
		if err != nil {
			return result{}, err
		}
		defer s.Close()
		l := s.Log(1)
		data := cycle(payload.JSON(size))
		next := uint64(0)
		return e.timedEach(1, func(int) error {
			next++
			return l.Append([]storage.Entry{{Index: next, Term: 1, Data: data()}})
		})
	}
}
