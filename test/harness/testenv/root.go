package testenv

import (
	"os"
	"path/filepath"
	"sync"
)

// Root returns the main module's root directory: the nearest one above the working directory that contains the command. It
// panics if there is none.
var Root = sync.OnceValue(func() string {
	dir, err := os.Getwd()
	for ; err == nil && dir != filepath.Dir(dir); dir = filepath.Dir(dir) {
		if _, err := os.Stat(filepath.Join(dir, "cmd", "posthouse")); err == nil {
			return dir
		}
	}
	panic("testenv: the working directory is not inside the module")
})
