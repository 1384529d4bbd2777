package client

import (
	"cmp"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"os"
	"strings"

	"github.com/posthouse/posthouse/router/common/textfile"
)

// credentialFiles reads the credential files that Options names. If a file is missing or invalid, the last valid contents stay in
// use, because the file may be in the middle of a rotation. Only the goroutine that dials uses a credentialFiles.
type credentialFiles struct {
	options Options // Password and TLS hold what was last read from the files
	wasRead bool
	logged  string // the latest error of reread, so that a repeated error is logged once
}

// read returns the options for a dial, and the errors of the files that could not be used.
func (f *credentialFiles) read() (*Options, error) {
	f.options.TLS = f.options.TLS.Clone() // an earlier dial may still be using the old tls.Config
	err := errors.Join(f.readCA(), f.readCertificate(), f.readPassword())
	f.wasRead = true
	return new(f.options), err
}

// reread is like read, but logs an error instead of returning it. A running client calls reread before reconnecting.
func (f *credentialFiles) reread() *Options {
	o, err := f.read()
	if err != nil && err.Error() != f.logged {
		o.Logger.Warn("posthouse: cannot read a file again; using its earlier contents", "error", err)
	}
	f.logged = fmt.Sprint(err)
	return o
}

// skips reports whether path should not be read. A file that is not a regular file is read only once, because a second read of a
// pipe could block forever.
func (f *credentialFiles) skips(path string) bool {
	if path == "" {
		return true
	}
	info, err := os.Stat(path)
	return f.wasRead && err == nil && !info.Mode().IsRegular()
}

func (f *credentialFiles) readCA() error {
	o := &f.options
	if f.skips(o.CAFile) {
		return nil
	}
	pem, err := textfile.Read(o.CAFile)
	if err != nil {
		return fmt.Errorf("read Options.CAFile: %w", err)
	}
	roots := x509.NewCertPool()
	if !roots.AppendCertsFromPEM(pem) {
		return fmt.Errorf("Options.CAFile %s has no PEM certificate; use the cluster's ca.crt", o.CAFile)
	}
	o.TLS = cmp.Or(o.TLS, new(tls.Config))
	o.TLS.RootCAs = roots
	return nil
}

func (f *credentialFiles) readCertificate() error {
	o := &f.options
	if f.skips(o.CertFile) || f.skips(o.KeyFile) {
		return nil
	}
	pair, err := textfile.ReadKeyPair(o.CertFile, o.KeyFile)
	if err != nil {
		return fmt.Errorf("read Options.CertFile %s and its KeyFile: %w", o.CertFile, err)
	}
	o.TLS = cmp.Or(o.TLS, new(tls.Config))
	o.TLS.Certificates = []tls.Certificate{pair}
	return nil
}

func (f *credentialFiles) readPassword() error {
	o := &f.options
	if f.skips(o.PasswordFile) {
		return nil
	}
	text, err := textfile.Read(o.PasswordFile)
	if err != nil {
		// Omit the path from the error, in case the caller has put the password itself into PasswordFile.
		return fmt.Errorf("read Options.PasswordFile: %w", errors.Unwrap(err))
	}
	password := strings.TrimRight(string(text), "\r\n")
	if password == "" || strings.Contains(password, "\n") {
		return fmt.Errorf("Options.PasswordFile %s must have one line that is not empty", o.PasswordFile)
	}
	o.Password = password
	return nil
}
