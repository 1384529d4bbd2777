package target

import (
	"cmp"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"net/url"
	"os"
	"strings"

	"github.com/posthouse/posthouse/waypoint/client"
)

// AMQPPort returns the port of an amqp or amqps URL.
func AMQPPort(u *url.URL) string {
	if u.Scheme == "amqps" {
		return cmp.Or(u.Port(), "5671")
	}
	return cmp.Or(u.Port(), "5672")
}

// URLs returns the target's nodes as a comma-separated list, without a login.
func (t *Target) URLs() string { return joinURLs(t.nodes) }

// Connect connects to the target over AMQP. It adds the target's login and TLS settings to options.
func (t *Target) Connect(ctx context.Context, options client.Options) (*client.Client, error) {
	options.User = t.User
	options.KeepURLOrder = true // try the nodes in order, as for the admin API
	switch {
	case t.Token != "":
		options.Token = t.currentToken
	case canReread(t.passwordFile):
		options.PasswordFile = t.passwordFile
	default:
		options.Password = t.Password
	}
	if t.TLS {
		options.TLS = t.tlsConfig.Clone()
		if canReread(t.CA) {
			options.CAFile = t.CA
			options.TLS.RootCAs = nil
		}
		if canReread(t.Cert) && canReread(t.Key) {
			options.CertFile = t.Cert
			options.KeyFile = t.Key
			options.TLS.Certificates = nil
		}
	}
	c, err := client.Connect(ctx, t.URLs(), &options)
	if err != nil {
		return nil, t.explainAMQP(err)
	}
	return c, nil
}

// canReread reports whether the AMQP client can read the file again whenever it reconnects. A pipe or standard input cannot be
// read again, because Flags.Select has consumed the contents.
func canReread(path string) bool {
	info, err := os.Stat(path)
	isDescriptor := path == "/dev/stdin" || strings.HasPrefix(path, "/dev/fd/")
	return err == nil && info.Mode().IsRegular() && !isDescriptor
}

// explainAMQP rewrites an error of client.Connect so that the advice names flags and commands, instead of options for
// programmers.
func (t *Target) explainAMQP(err error) error {
	if untrusted, ok := errors.AsType[*tls.CertificateVerificationError](err); ok {
		return fmt.Errorf("connect to %s: %w", t.URLs(), t.explainConnect(untrusted))
	}
	inFlags := errors.New(strings.ReplaceAll(err.Error(), "begin the URL with", "begin --url with"))
	isRefused := errors.Is(err, client.ErrLoginRefused)
	switch {
	case errors.Is(err, client.ErrLoginRequired):
		return fmt.Errorf("connect to %s: %s", t.URLs(), t.loginMissing())
	case isRefused && t.Cert != "":
		return fmt.Errorf("%w (the certificate is %s; see `posthouse user ls`)", inFlags, t.Cert)
	case isRefused && strings.Contains(err.Error(), "another password"):
		return fmt.Errorf("connect to %s: %s", t.URLs(), t.loginRefused())
	case isDialError(err) && client.IsTemporary(err):
		return t.explainConnect(err)
	}
	return inFlags
}
