package target

import (
	"errors"
	"fmt"
	"io"
	"os"
	"strconv"
	"strings"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/exit"
	"github.com/posthouse/posthouse/router/common/textfile"
)

// Secret is a password or a token.
type Secret string

// MarshalYAML always quotes the secret, because the YAML library's own choice of quotes does not preserve every string.
func (s Secret) MarshalYAML() ([]byte, error) { return []byte(strconv.Quote(string(s))), nil }

// readSecretFile returns the secret in the file that flag names, or "" if path is empty.
func readSecretFile(flag, path string) (Secret, error) {
	if path == "" {
		return "", nil
	}
	f, err := os.Open(path)
	if err != nil {
		// Omit the path from the error, in case the user passed the secret itself instead of a file name.
		return "", exit.Usagef("%s: cannot open the file: %w", flag, errors.Unwrap(err))
	}
	defer f.Close()
	return ReadSecret(flag, f)
}

// ReadSecret reads a secret, which is one line with an optional line ending.
func ReadSecret(flag string, r io.Reader) (Secret, error) {
	b, err := textfile.ReadAll("the input", r, 1<<20)
	if err != nil {
		return "", fmt.Errorf("%s: %w", flag, err)
	}
	line := strings.TrimRight(string(b), "\r\n")
	if line == "" || strings.Contains(line, "\n") {
		return "", exit.Usagef("%s: the input must be one line that is not empty", flag)
	}
	return Secret(line), nil
}
