package node

import (
	"bytes"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strconv"
	"time"
)

// nextIncarnation persists and returns the node's incarnation: a number that identifies this start, and is higher than at every
// earlier start, even if the clock has been set back. Only edges and other routers outside the cluster use nextIncarnation;
// members get their incarnation from package storage.
func nextIncarnation(dir string, now time.Time) (uint64, error) {
	path := filepath.Join(dir, "incarnation")
	last := uint64(0)
	switch text, err := os.ReadFile(path); {
	case errors.Is(err, fs.ErrNotExist):
	case err != nil:
		return 0, err
	default:
		if last, err = strconv.ParseUint(string(bytes.TrimSpace(text)), 10, 63); err != nil {
			return 0, fmt.Errorf("%s is damaged: %.30q is not a number; delete the file if this machine's clock is correct", path, text)
		}
	}
	next := max(uint64(now.UnixNano()), last+1)
	if err := os.MkdirAll(dir, 0o700); err != nil {
		return 0, err
	}
	return next, replaceFile(path, strconv.AppendUint(nil, next, 10))
}

// replaceFile writes content and a newline to path, atomically and durably.
func replaceFile(path string, content []byte) error {
	f, err := os.OpenFile(path+".new", os.O_WRONLY|os.O_CREATE|os.O_TRUNC, 0o600)
	if err != nil {
		return err
	}
	_, err = f.Write(append(content, '\n'))
	err = errors.Join(err, f.Sync(), f.Close())
	if err == nil {
		err = os.Rename(path+".new", path)
	}
	if err != nil {
		return err
	}
	dir, err := os.Open(filepath.Dir(path))
	if err != nil {
		return err
	}
	return errors.Join(dir.Sync(), dir.Close())
}
