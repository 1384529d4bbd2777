package textfile

import (
	"errors"
	"io"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"testing/iotest"
)

func TestOnlyAByteOrderMarkChangesTheText(t *testing.T) {
	for saved, want := range map[string]string{
		"\xef\xbb\xbfé\n":             "é\n",
		"\xff\xfe\xe9\x00\n\x00a\x00": "é\na",
		"\xfe\xff\x00\xe9\x00\n\x00a": "é\na",
		"\xe9\n\x00\xff\xfe":          "\xe9\n\x00\xff\xfe",
		"a":                           "a",
	} {
		if got, err := ReadAll("input", iotest.OneByteReader(strings.NewReader(saved)), MaxBytes); err != nil || string(got) != want {
			t.Errorf("%q: got %q, %v, want %q", saved, got, err, want)
		}
	}
}

func TestAShortFirstLineDoesNotWaitForMoreInput(t *testing.T) {
	pipe := io.MultiReader(strings.NewReader("1\n"), iotest.ErrReader(errors.New("the read would block")))
	if n, err := NewReader(pipe).Read(make([]byte, 10)); n != 2 || err != nil {
		t.Errorf("read %d bytes, %v", n, err)
	}
}

func TestALargeFileIsRefused(t *testing.T) {
	path := filepath.Join(t.TempDir(), "large")
	if err := errors.Join(os.WriteFile(path, nil, 0o600), os.Truncate(path, 1<<36)); err != nil {
		t.Fatal(err)
	}
	if _, err := Read(path); err == nil || !strings.Contains(err.Error(), "limit of 8 MiB") {
		t.Errorf("got %v", err)
	}
}
