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

// The Go runtime writes a crash report to pendingCrashFile in the data directory. The next start renames that file to crashFile.
const (
	pendingCrashFile = "crash.next"
	crashFile        = "crash.txt"
)

// maxCrashBytes bounds the part of a crash report that is copied into Recent, the in-memory log for support bundles. The
// beginning is enough, because a report starts with the cause and may then list every goroutine.
const maxCrashBytes = 256 << 10

// These patterns match the call arguments and the registers in a crash report. readCrash removes both, because they can contain
// bytes of a key or a message.
var (
	callArguments = regexp.MustCompile(`(?m)\([{}0-9a-fx?_., ]+\)$`)
	registers     = regexp.MustCompile(`(?m)^\w+ +0x[0-9a-f]+\n`)
)

// KeepCrashes makes the runtime report crashes to a file in dir, in addition to standard error. It also puts the last crash
// report, if any, at the beginning of Recent. It returns that report's path if the previous run crashed, and otherwise "".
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

// KeepFatalError records the error with which the process is about to exit, as a crash report. Nothing is recorded if no process
// has called KeepCrashes for dir. Because the disk may have failed, KeepFatalError ignores errors and waits at most a second.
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

// readCrash returns the beginning of a crash report, without call arguments and registers, between two marker lines.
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
	// Drop a last line that was cut off, because the patterns would fail to redact it.
	report = report[:bytes.LastIndexByte(report, '\n')+1]
	report = callArguments.ReplaceAll(report, []byte("(...)"))
	report = registers.ReplaceAll(report, nil)
	crashed := info.ModTime().UTC().Format(time.RFC3339)
	return fmt.Appendf(nil, "--- last crash, at %s\n%s--- log since the last start\n", crashed, report), nil
}
