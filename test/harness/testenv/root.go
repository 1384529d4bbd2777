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

// InDebian13 returns the command line that runs args in the root file system of Debian 13, which has RabbitMQ 4 and a current
// OpenStack. `.ci/debian13 install` must have installed the program there. The command sees the temporary directory and the
// working directory, but no other files of this machine.
func InDebian13(args ...string) []string {
	return append([]string{filepath.Join(Root(), ".ci", "debian13"), "run"}, args...)
}
