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

// incarnation is the number of this start of a node that keeps no messages: higher than those of all starts before, whatever its clock says. It is all that
// such a node has on its disk. (Others have theirs from storage.)
func incarnation(dir string, now time.Time) (uint64, error) {
	path := filepath.Join(dir, "incarnation")
	last := uint64(0)
	switch text, err := os.ReadFile(path); {
	case errors.Is(err, fs.ErrNotExist):
	case err != nil:
		return 0, err
	default:
		if last, err = strconv.ParseUint(string(bytes.TrimSpace(text)), 10, 63); err != nil {
			return 0, fmt.Errorf("%s is damaged: it holds %.30q, and no number; remove it if this machine's clock is right", path, text)
		}
	}
	next := max(uint64(now.UnixNano()), last+1)
	if err := os.MkdirAll(dir, 0o700); err != nil {
		return 0, err
	}
	return next, replace(path, strconv.AppendUint(nil, next, 10))
}

// replace puts a file in the place of one that may be there, whole or not at all.
func replace(path string, content []byte) error {
	f, err := os.Create(path + ".new")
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
