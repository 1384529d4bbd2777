package offline

import (
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"runtime"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/exit"
)

// WriteFile atomically creates a file with mode 0600: the file appears at path only after write has succeeded and the data is
// synced. An existing file is an error unless replace is set. If path is a symbolic link, WriteFile replaces the link's target,
// which must exist.
func WriteFile(path string, replace bool, write func(io.Writer) error) error {
	check := func() error {
		switch info, err := os.Stat(path); {
		case path == "":
			return exit.Usagef("FILE is empty; name a file, or - for standard output")
		case errors.Is(err, fs.ErrNotExist):
			return nil
		case err != nil:
			return err
		case !info.Mode().IsRegular():
			return fmt.Errorf("%s is not a regular file; name a file, or - for standard output", path)
		case !replace:
			return fmt.Errorf("%s exists; pass --force to replace it", path)
		}
		return nil
	}
	if err := check(); err != nil {
		return err
	}
	if _, err := os.Readlink(path); err == nil {
		target, err := filepath.EvalSymlinks(path)
		if err != nil {
			return fmt.Errorf("follow the symbolic link %s: %w; name its target instead", path, err)
		}
		path = target
	}
	f, err := os.CreateTemp(filepath.Dir(path), "."+filepath.Base(path)+".*.partial")
	if err != nil {
		return fmt.Errorf("create %s: %w", path, err)
	}
	defer os.Remove(f.Name())
	if err = write(f); err == nil {
		err = f.Sync()
	}
	if err := errors.Join(err, f.Close()); err != nil {
		return err
	}
	if err := check(); err != nil { // another command may have created the file meanwhile
		return err
	}
	if err := os.Rename(f.Name(), path); err != nil || runtime.GOOS == "windows" { // Windows cannot sync a directory
		return err
	}
	dir, err := os.Open(filepath.Dir(path))
	if err != nil {
		return err
	}
	return errors.Join(dir.Sync(), dir.Close())
}
