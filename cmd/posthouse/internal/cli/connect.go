package cli

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"net"
	"net/url"
	"os"
	"strings"

	goamqp "github.com/Azure/go-amqp"
	"github.com/spf13/pflag"
)

// clientTLS is what a client of amqps:// is told by flags.
type clientTLS struct{ ca, cert, key string }

func (t *clientTLS) addFlags(f *pflag.FlagSet) {
	f.StringVar(&t.ca, "tls-ca", os.Getenv("POSTHOUSE_TLS_CA"), "PEM file of the authorities that may have signed the node's certificate, in place of the system's (amqps://) [$POSTHOUSE_TLS_CA]")
	f.StringVar(&t.cert, "tls-cert", os.Getenv("POSTHOUSE_TLS_CERT"), "PEM file of a certificate to log in with (SASL EXTERNAL) [$POSTHOUSE_TLS_CERT]")
	f.StringVar(&t.key, "tls-key", os.Getenv("POSTHOUSE_TLS_KEY"), "PEM file of its key [$POSTHOUSE_TLS_KEY]")
}

func (t *clientTLS) config() (*tls.Config, error) {
	c := &tls.Config{MinVersion: tls.VersionTLS12}
	if t.ca != "" {
		pem, err := os.ReadFile(t.ca)
		if err != nil {
			return nil, usage("--tls-ca: %w", err)
		}
		c.RootCAs = x509.NewCertPool()
		if !c.RootCAs.AppendCertsFromPEM(pem) {
			return nil, usage("--tls-ca: %s holds no certificate in PEM", t.ca)
		}
	}
	if (t.cert == "") != (t.key == "") {
		return nil, usage("--tls-cert and --tls-key belong together")
	}
	if t.cert != "" {
		pair, err := tls.LoadX509KeyPair(t.cert, t.key)
		if err != nil {
			return nil, usage("--tls-cert: %w", err)
		}
		c.Certificates = []tls.Certificate{pair}
	}
	return c, nil
}

// dial connects to the node of --url.
func (c *common) dial(ctx context.Context, containerID string) (*goamqp.Conn, error) {
	if err := c.checkURL(); err != nil {
		return nil, err
	}
	o := &goamqp.ConnOptions{ContainerID: containerID}
	u, err := url.Parse(c.url)
	if err != nil {
		return nil, usage("--url: it can't be read; write amqp://HOST:PORT or amqps://HOST:PORT")
	}
	if u.Scheme == "amqps" {
		if o.TLSConfig, err = c.tls.config(); err != nil {
			return nil, err
		}
		if c.tls.cert != "" {
			o.SASLType = goamqp.SASLTypeExternal("")
		}
	} else if c.tls.cert != "" {
		return nil, usage("--tls-cert: a certificate is of use with TLS only: begin --url with amqps://")
	} else if c.tls.ca != os.Getenv("POSTHOUSE_TLS_CA") {
		return nil, usage("--tls-ca has no effect without TLS: begin --url with amqps://")
	}
	dial := func() (*goamqp.Conn, error) { return goamqp.Dial(ctx, c.url, o) }
	if c.frames.what != "" {
		dial = func() (*goamqp.Conn, error) { return c.frames.dial(ctx, u, o) }
	}
	conn, err := dial()
	if err != nil {
		return nil, fmt.Errorf("connect to %s: %w%s", u.Redacted(), err, hint(u, err))
	}
	return conn, nil
}

// hint says what to do where the error does not.
func hint(u *url.URL, err error) string {
	var refused *net.OpError
	if errors.As(err, &refused) && refused.Op == "dial" {
		return " (is it running? --url or $POSTHOUSE_URL names another)"
	}
	if u.Scheme == "amqp" && u.User != nil && strings.Contains(err.Error(), "mechanism") {
		return " (a node takes a password over amqps:// only, unless it is configured with amqp.plain-without-tls)"
	}
	return ""
}

// words is the text of an error; what a node has said in it is in the node's words, and not the struct that go-amqp prints.
func words(err error) string {
	text := err.Error()
	var said *goamqp.Error
	if !errors.As(err, &said) || said == nil {
		return text
	}
	plain := string(said.Condition)
	if said.Description != "" {
		plain += ": " + said.Description
	}
	return strings.ReplaceAll(text, said.Error(), plain)
}
