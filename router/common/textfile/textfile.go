// Package textfile reads the text that users supply in files or on standard input. It removes a byte order mark, and converts
// UTF-16 with such a mark to UTF-8, because Windows tools write both. Any other input is passed on unchanged.
package textfile

import (
	"bytes"
	"cmp"
	"crypto/tls"
	"fmt"
	"io"
	"io/fs"
	"os"

	"golang.org/x/text/encoding/unicode"
	"golang.org/x/text/transform"
)

// MaxBytes is the size limit of Read.
const MaxBytes = 8 << 20

// NewReader returns a reader of the text in r.
func NewReader(r io.Reader) io.Reader {
	return transform.NewReader(r, &decoder{Transformer: unicode.BOMOverride(transform.Nop)})
}

// decoder keeps BOMOverride from waiting for a third byte if a pipe begins with a whole line, such as "1\n".
type decoder struct {
	transform.Transformer
	started bool
}

func (d *decoder) Transform(dst, src []byte, atEOF bool) (nDst, nSrc int, err error) {
	isShortFirstLine := !d.started && len(src) < 3 && bytes.HasSuffix(src, []byte("\n"))
	nDst, nSrc, err = d.Transformer.Transform(dst, src, atEOF || isShortFirstLine)
	d.started = d.started || nSrc > 0
	return nDst, nSrc, err
}

// ReadAll returns the text in r, which is called name in errors. It stops reading and fails once the text exceeds limit bytes.
func ReadAll(name string, r io.Reader, limit int64) ([]byte, error) {
	text, err := io.ReadAll(io.LimitReader(NewReader(r), limit+1))
	if int64(len(text)) > limit {
		return nil, &fs.PathError{Op: "read", Path: name, Err: fmt.Errorf("larger than the limit of %d MiB; is it the right file?", limit>>20)}
	}
	return text, err
}

// Read returns the text in a file of up to MaxBytes. An error is an *fs.PathError.
func Read(path string) ([]byte, error) { return ReadUpTo(path, MaxBytes) }

// ReadUpTo is like Read with another limit, which must be a multiple of 1 MiB.
func ReadUpTo(path string, limit int64) ([]byte, error) {
	f, err := os.Open(path)
	if err != nil {
		return nil, err
	}
	defer f.Close()
	return ReadAll(path, f, limit)
}

// ReadKeyPair is like tls.LoadX509KeyPair, but reads the files with Read.
func ReadKeyPair(certFile, keyFile string) (tls.Certificate, error) {
	cert, certErr := Read(certFile)
	key, keyErr := Read(keyFile)
	if err := cmp.Or(certErr, keyErr); err != nil {
		return tls.Certificate{}, err
	}
	return tls.X509KeyPair(cert, key)
}
