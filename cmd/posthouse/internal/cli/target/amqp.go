package target

import (
	"cmp"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"net"
	"net/url"
	"strings"
	"syscall"
	"time"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/router/endpoint"
)

// AMQPPort returns the port of an amqp or amqps URL.
func AMQPPort(u *url.URL) string {
	if u.Scheme == "amqps" {
		return cmp.Or(u.Port(), "5671")
	}
	return cmp.Or(u.Port(), "5672")
}

// DialOptions configures an AMQP connection.
type DialOptions struct {
	ContainerID string        // random if empty
	Timeout     time.Duration // for the last node of several; the others get nodeTimeout
	// Wrap is called for each node that is reached, and returns the connection to use. It sees the bytes inside TLS,
	// including the login. It must not be nil.
	Wrap func(net.Conn) net.Conn
}

// dialNode connects to t.URL over AMQP and logs in.
func (t *Target) dialNode(ctx context.Context, o DialOptions) (*goamqp.Conn, error) {
	dial := (&net.Dialer{}).DialContext
	if t.TLS {
		dial = (&tls.Dialer{Config: t.tlsConfig}).DialContext
	}
	nc, err := dial(ctx, "tcp", net.JoinHostPort(t.URL.Hostname(), AMQPPort(t.URL)))
	if err == nil {
		var conn *goamqp.Conn
		if conn, err = openAMQP(ctx, o.Wrap(nc), t, o.ContainerID); err == nil {
			return conn, nil
		}
		nc.Close()
	}
	return nil, fmt.Errorf("connect to %s: %w", t.URL, explainAMQP(t, err))
}

// openAMQP logs in and opens an AMQP connection on nc. go-amqp has no SCRAM, so a password login happens before go-amqp
// takes over the connection.
func openAMQP(ctx context.Context, nc net.Conn, t *Target, containerID string) (*goamqp.Conn, error) {
	o := &goamqp.ConnOptions{ContainerID: containerID, HostName: t.URL.Hostname()}
	if t.User == "" {
		if t.Cert != "" {
			o.SASLType = goamqp.SASLTypeExternal("")
		}
		return goamqp.NewConn(ctx, nc, o)
	}
	stop := context.AfterFunc(ctx, func() { nc.Close() })
	loggedIn, err := endpoint.Login(nc, o.HostName, endpoint.Credentials{User: t.User, Password: t.Password, NoPlain: t.exposed()})
	if !stop() {
		return nil, ctx.Err()
	}
	if err != nil {
		return nil, err
	}
	return goamqp.NewConn(ctx, loggedIn, o)
}

// explainAMQP rewrites or annotates an error of dialNode. go-amqp's handshake errors have no types, so it matches their
// text.
func explainAMQP(t *Target, err error) error {
	has := func(text string) bool { return strings.Contains(err.Error(), text) }
	switch {
	case errors.Is(err, endpoint.ErrTemporary), has("auth failed with code 0x4"):
		return errors.New("the node refuses logins for now: it does not know its users yet, or there were too many failed logins; " +
			"try again later")
	case has("does not offer") && t.exposed():
		return errors.New("the node does not offer SCRAM, and the password is not sent without TLS; begin --url with amqps://, " +
			"or connect without a user if the node has none")
	case has("does not offer"):
		return errors.New("the node accepts no passwords, probably because it has no users; connect without a user")
	case errors.Is(err, endpoint.ErrAuthentication) && has("SASL code 1"):
		return errors.New(t.loginRefused())
	case has("auth failed with code 0x1"):
		return fmt.Errorf("the certificate %s was refused: its common name must be a user; see `posthouse user ls`", t.Cert)
	case has("no supported auth mechanism"):
		return fmt.Errorf("the node does not accept the certificate %s: it must be signed by the node's amqp.tls.client-ca", t.Cert)
	case t.User == "" && has("unexpected protocol header"): // the node responded with the SASL header
		return errors.New(t.loginMissing())
	case !t.TLS && (strings.HasSuffix(err.Error(), "EOF") || errors.Is(err, syscall.ECONNRESET)):
		return fmt.Errorf("%w (if this is a TLS port, begin --url with amqps://)", err)
	}
	return t.explainConnect(err)
}
