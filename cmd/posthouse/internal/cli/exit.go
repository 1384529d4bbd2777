package cli

import "fmt"

// Exit codes.
const (
	ExitFailed = 1  // the command failed
	ExitUsage  = 2  // the command line is invalid
	ExitUnsent = 3  // pub: some messages were not accepted
	ExitFatal  = 4  // serve: the disk has failed or its data is damaged
	ExitNewer  = 65 // serve: the data or the cluster needs a newer version; EX_DATAERR in sysexits.h
	ExitConfig = 78 // serve: the configuration is invalid; EX_CONFIG in sysexits.h
)

// exitError is an error with an exit code. report does not print it if its text is empty.
type exitError struct {
	code int
	err  error
}

func (e *exitError) Error() string { return e.err.Error() }

func (e *exitError) Unwrap() error { return e.err }

// Exit wraps err so that the process exits with code.
func Exit(code int, err error) error { return &exitError{code, err} }

// usage returns an error about the command line, whose exit code is ExitUsage. It formats as fmt.Errorf does.
func usage(format string, args ...any) error {
	return &exitError{ExitUsage, fmt.Errorf(format, args...)}
}
