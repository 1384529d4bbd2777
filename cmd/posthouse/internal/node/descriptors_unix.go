//go:build unix

package node

import "syscall"

// OpenFileLimit returns the process's limit on open files, or 0 if the limit is unknown. The Go runtime has already raised the
// soft limit to the hard limit.
func OpenFileLimit() int {
	var limit syscall.Rlimit
	if err := syscall.Getrlimit(syscall.RLIMIT_NOFILE, &limit); err != nil {
		return 0
	}
	return int(min(limit.Cur, 1<<30))
}
