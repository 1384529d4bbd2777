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

// clientTLS holds the --tls flags, which apply to amqps:// URLs.
type clientTLS struct{ ca, cert, key string }

func (t *clientTLS) addFlags(f *pflag.FlagSet) {
	f.StringVar(&t.ca, "tls-ca", os.Getenv("POSTHOUSE_TLS_CA"), "PEM file of the CAs to trust instead of the system's [$POSTHOUSE_TLS_CA]")
	f.StringVar(&t.cert, "tls-cert", os.Getenv("POSTHOUSE_TLS_CERT"),
		"PEM file of a client certificate, for SASL EXTERNAL [$POSTHOUSE_TLS_CERT]")
	f.StringVar(&t.key, "tls-key", os.Getenv("POSTHOUSE_TLS_KEY"), "PEM file of the client certificate's key [$POSTHOUSE_TLS_KEY]")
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
			return nil, usage("--tls-ca: %s contains no PEM certificate", t.ca)
		}
	}
	if (t.cert == "") != (t.key == "") {
		return nil, usage("--tls-cert and --tls-key must be used together")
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

// dial connects to the node at --url.
func (c *common) dial(ctx context.Context, containerID string) (*goamqp.Conn, error) {
	if err := c.checkURL(); err != nil {
		return nil, err
	}
	o := &goamqp.ConnOptions{ContainerID: containerID}
	u, err := url.Parse(c.url)
	if err != nil {
		return nil, usage("--url: invalid URL; write amqp://HOST:PORT or amqps://HOST:PORT")
	}
	if u.Scheme == "amqps" {
		if o.TLSConfig, err = c.tls.config(); err != nil {
			return nil, err
		}
		if c.tls.cert != "" {
			o.SASLType = goamqp.SASLTypeExternal("")
		}
	} else if c.tls.cert != "" {
		return nil, usage("--tls-cert has no effect without TLS: begin --url with amqps://")
	} else if c.tls.ca != os.Getenv("POSTHOUSE_TLS_CA") {
		return nil, usage("--tls-ca has no effect without TLS: begin --url with amqps://")
	}
	var conn *goamqp.Conn
	if c.frames.mode != "" {
		conn, err = c.frames.dial(ctx, u, o)
	} else {
		conn, err = goamqp.Dial(ctx, c.url, o)
	}
	if err != nil {
		return nil, fmt.Errorf("connect to %s: %w%s", u.Redacted(), err, dialHint(u, err))
	}
	return conn, nil
}

// dialHint returns advice to append to a connection error, or "".
func dialHint(u *url.URL, err error) string {
	if opErr, ok := errors.AsType[*net.OpError](err); ok && opErr.Op == "dial" {
		return " (is it running? --url or $POSTHOUSE_URL selects another node)"
	}
	if u.Scheme == "amqp" && u.User != nil && strings.Contains(err.Error(), "mechanism") {
		return " (passwords require amqps://, unless the node sets amqp.plain-without-tls)"
	}
	if _, ok := errors.AsType[x509.UnknownAuthorityError](err); ok {
		return " (--tls-ca names the CA that signed the node's certificate)"
	}
	if strings.Contains(err.Error(), "auth failed with code 0x1") { // go-amqp has no type for this error
		return " (the user name or password is wrong)"
	}
	if u.Scheme == "amqp" && strings.HasSuffix(err.Error(), "EOF") {
		return " (if this is a TLS port, begin --url with amqps://)"
	}
	return ""
}

// errorText returns err's text, with any AMQP error in it as "condition: description" instead of go-amqp's struct dump.
func errorText(err error) string {
	text := err.Error()
	amqpErr, _ := errors.AsType[*goamqp.Error](err)
	if amqpErr == nil {
		return text
	}
	plain := string(amqpErr.Condition)
	if amqpErr.Description != "" {
		plain += ": " + amqpErr.Description
	}
	return strings.ReplaceAll(text, amqpErr.Error(), plain)
}
