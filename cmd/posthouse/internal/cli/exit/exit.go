// Package exit defines the exit codes of posthouse, and turns the error of a command into a message and a code.
// Commands return errors; they neither print them nor end the process.
package exit

import "fmt"

// Exit codes.
const (
	Failed = 1  // the command failed
	Usage  = 2  // the command line is invalid
	Unsent = 3  // pub: some messages were not accepted
	Fatal  = 4  // serve: the disk has failed or its data is damaged
	Full   = 5  // cluster status: messages cannot be stored, but a node may be stopped
	Newer  = 65 // serve: the data or the cluster needs a newer version; EX_DATAERR in sysexits.h
	Config = 78 // serve: the configuration is invalid; EX_CONFIG in sysexits.h
)

// codedError is an error with an exit code. Report does not print it if its text is empty.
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
