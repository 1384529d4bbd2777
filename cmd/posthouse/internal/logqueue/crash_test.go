package logqueue

import (
	"errors"
	"os"
	"path/filepath"
	"strings"
	"testing"
)

func TestCrashReportIsCutAndHasNoMemoryContents(t *testing.T) {
	dir := t.TempDir()
	path := filepath.Join(dir, pendingCrashFile)
	if err := os.WriteFile(path, []byte("rax    0x5ec7e7\n"), 0o600); err != nil {
		t.Fatal(err)
	}
	frame := "main.(*key).sign(0x5ec7e7, {0x5ec7e7?, ...})\n"
	KeepFatalError(dir, errors.New("the disk has failed\n"+strings.Repeat(frame, maxCrashBytes/10)))

	report, err := readCrash(path)
	if err != nil {
		t.Fatal(err)
	}
	text := string(report)
	if !strings.Contains(text, "fatal error: the disk has failed\nmain.(*key).sign(...)\n") {
		t.Errorf("the report lacks the error: %.200s", text)
	}
	if strings.Contains(text, "5ec") || len(text) > maxCrashBytes {
		t.Errorf("the report has %d bytes, or the contents of memory: %.200s", len(text), text)
	}
}
