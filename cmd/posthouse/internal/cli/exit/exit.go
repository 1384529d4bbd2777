// Package exit defines the exit codes of posthouse, and turns a command's error into a message and an exit code. Commands only
// return errors, and never print an error or end the process themselves.
package exit

import "fmt"

// Exit codes.
const (
	Failed = 1  // the command failed
	Usage  = 2  // the command line is invalid
	Unsent = 3  // pub: some messages were not accepted
	Fatal  = 4  // serve and offline commands: the disk has failed or its data is damaged
	Full   = 5  // cluster status: messages cannot be stored, but the cluster is not degraded, so it is safe to stop a node
	Newer  = 65 // serve: the data or the cluster needs a newer version; EX_DATAERR in sysexits.h
	Config = 78 // serve and offline commands: invalid configuration, or a removed node; EX_CONFIG in sysexits.h
)

// codedError is an error with an exit code. If the error's text is empty, Report prints nothing.
type codedError struct {
	code int
	err  error
}

func (e *codedError) Error() string { return e.err.Error() }

func (e *codedError) Unwrap() error { return e.err }

// With wraps err so that the process exits with code.
func With(code int, err error) error { return &codedError{code, err} }

// Usagef returns an error about the command line, whose exit code is Usage. It formats as fmt.Errorf does.
func Usagef(format string, args ...any) error {
	return &codedError{Usage, fmt.Errorf(format, args...)}
}
