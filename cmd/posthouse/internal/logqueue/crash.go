package logqueue

import (
	"bytes"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"regexp"
	"runtime/debug"
	"time"
)

// The runtime writes the report of a crash to pendingCrashFile in the data directory. The next start renames that to crashFile.
const (
	pendingCrashFile = "crash.next"
	crashFile        = "crash.txt"
)

// maxCrashBytes bounds the part of a report that a Tail keeps. A report begins with its cause, and may then list every goroutine.
const maxCrashBytes = 256 << 10

// The arguments of calls and the registers can hold words of a key or a message.
var (
	callArguments = regexp.MustCompile(`(?m)\([{}0-9a-fx?_., ]+\)$`)
	registers     = regexp.MustCompile(`(?m)^\w+ +0x[0-9a-f]+\n`)
)

// KeepCrashes makes the runtime report a crash to a file in dir, besides standard error. It puts the last report in dir at the
// beginning of Recent. If that is the previous process's report, it returns its path.
func KeepCrashes(dir string) (newReport string, err error) {
	pending, lastCrash := filepath.Join(dir, pendingCrashFile), filepath.Join(dir, crashFile)
	if info, err := os.Stat(pending); err == nil && info.Size() > 0 {
		if err := os.Rename(pending, lastCrash); err != nil {
			return "", err
		}
		newReport = lastCrash
	}
	if report, err := readCrash(lastCrash); err == nil {
		Recent.setPreface(report)
	}
	f, err := os.OpenFile(pending, os.O_CREATE|os.O_WRONLY|os.O_APPEND, 0o600)
	if err != nil {
		return newReport, err
	}
	defer f.Close() // the runtime has its own descriptor
	return newReport, debug.SetCrashOutput(f, debug.CrashOptions{})
}

// KeepFatalError records the error with which the process is about to exit, as the report of a crash. It does nothing
// if no process has called KeepCrashes for dir. The disk may have failed, so it ignores errors, and waits at most a second.
func KeepFatalError(dir string, fatal error) {
	done := make(chan struct{})
	go func() {
		defer close(done)
		if f, err := os.OpenFile(filepath.Join(dir, pendingCrashFile), os.O_WRONLY|os.O_APPEND, 0); err == nil {
			fmt.Fprintln(f, "fatal error:", fatal)
			f.Close()
		}
	}()
	select {
	case <-done:
	case <-time.After(time.Second):
	}
}

// readCrash returns the beginning of a report, between two lines that mark it.
func readCrash(path string) ([]byte, error) {
	f, err := os.Open(path)
	if err != nil {
		return nil, err
	}
	defer f.Close()
	info, err := f.Stat()
	if err != nil {
		return nil, err
	}
	report, err := io.ReadAll(io.LimitReader(f, maxCrashBytes))
	if err != nil {
		return nil, err
	}
	report = report[:bytes.LastIndexByte(report, '\n')+1] // the patterns would miss a partial line
	report = callArguments.ReplaceAll(report, []byte("(...)"))
	report = registers.ReplaceAll(report, nil)
	crashed := info.ModTime().UTC().Format(time.RFC3339)
	return fmt.Appendf(nil, "--- last crash, at %s\n%s--- log since the last start\n", crashed, report), nil
}
