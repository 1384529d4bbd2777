//go:build !unix

package node

// OpenFileLimit returns 0: this system has no limit on open files.
func OpenFileLimit() int { return 0 }
