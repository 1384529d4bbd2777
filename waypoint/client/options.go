package client

import (
	"cmp"
	"context"
	"crypto/rand"
	"crypto/tls"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"net/url"
	"strings"
	"time"
)

// Options configures a [Client]. The zero value connects without a login.
//
// The client rereads PasswordFile, CAFile, CertFile and KeyFile whenever it reconnects, so you can rotate these files while the
// program runs. If a file is missing or invalid at that time, the client uses the file's earlier contents.
type Options struct {
	// User and Password are the credentials for the login, which uses SCRAM if the node offers it. A user in a URL takes
	// precedence.
	User     string
	Password string
	// PasswordFile is a file whose only line is the password. It is an alternative to Password.
	PasswordFile string
	// Token returns a JWT to log in with, instead of a password; see [TokenFile]. The JWT must come from one of the cluster's
	// issuers, and the URLs must be amqps://. Set User only if the token matches several users. The client calls Token before
	// each attempt to connect, and never concurrently. Token must return when its context ends.
	Token func(context.Context) (string, error)

	// CAFile is a PEM file of the CAs to trust for amqps:// URLs, such as the ca.crt of `posthouse cluster init`. The
	// default is the system's CAs.
	CAFile string
	// CertFile and KeyFile are PEM files of a client certificate and its key. If no user is set, the client logs in with the
	// certificate.
	CertFile string
	KeyFile  string
	// TLS has further settings for amqps:// connections. A client certificate in TLS acts like CertFile.
	TLS *tls.Config

	// KeepURLOrder makes the client try the nodes in the order of the URLs, for example to begin with a nearby node. By default
	// the order is random, which spreads clients over the nodes.
	KeepURLOrder bool

	// Name identifies the application in `posthouse connection ls`. The default is random. Setting Name also turns on
	// deduplication by [Message.ID]: a message is not stored if an earlier message had the same ID and the same Name, even
	// before a restart of the application.
	Name string

	// Timeout bounds an operation whose context has no deadline, such as a publish while no node is reachable. It does not apply
	// to receiving. The default is 30 seconds. The client resends a message for up to Timeout, so keep Timeout below the time for
	// which the cluster remembers message IDs (10 minutes by default), or a resent message may be stored twice.
	Timeout time.Duration
	// IdleTimeout is how long a node may be silent before the client fails over. A healthy node sends heartbeats, even without
	// messages. The default is 5 seconds, and the minimum is 1 second.
	IdleTimeout time.Duration

	// Logger records failovers, limits that were not granted, and the errors of handlers. The default is slog.Default().
	Logger *slog.Logger
	// WrapConn, if set, is called with each new connection, and returns the connection to use. The wrapper sees the unencrypted
	// bytes, including the login. WrapConn may be called concurrently.
	WrapConn func(net.Conn) net.Conn
}

const (
	defaultTimeout     = 30 * time.Second
	defaultIdleTimeout = 5 * time.Second
	minIdleTimeout     = time.Second // A shorter timeout would need faster heartbeats, which a node rate-limits.
)

// withDefaults validates the options, and returns a copy in which defaults are filled in.
func (o Options) withDefaults() (Options, error) {
	switch {
	case o.Timeout < 0:
		return o, fmt.Errorf("Options.Timeout is %v; use a positive duration, or 0 for the default", o.Timeout)
	case o.IdleTimeout != 0 && (o.IdleTimeout < minIdleTimeout || o.IdleTimeout > maxAMQPDuration):
		return o, fmt.Errorf("Options.IdleTimeout is %v; use %v to 49 days, or 0 for the default", o.IdleTimeout, minIdleTimeout)
	case o.Logger != nil && o.Logger.Handler() == nil:
		return o, errors.New("Options.Logger has no handler; make it with slog.New, or leave it nil")
	}
	o.Name = cmp.Or(o.Name, rand.Text())
	o.Timeout = cmp.Or(o.Timeout, defaultTimeout)
	o.IdleTimeout = cmp.Or(o.IdleTimeout, defaultIdleTimeout)
	o.Logger = cmp.Or(o.Logger, slog.Default())
	return o, cmp.Or(checkText("Options.Name", o.Name), checkText("Options.User", o.User), o.validateCredentials())
}

func (o *Options) validateCredentials() error {
	hasPassword := o.Password != "" || o.PasswordFile != ""
	switch {
	case hasPassword && o.Token != nil:
		return errors.New("a password and Options.Token are both set; use one of them")
	case hasPassword && o.User == "":
		return errors.New("a password is set without Options.User; set both")
	case o.Password != "" && o.PasswordFile != "":
		return errors.New("Options.Password and Options.PasswordFile are both set; use one of them")
	case (o.CertFile == "") != (o.KeyFile == ""):
		return errors.New("only one of Options.CertFile and Options.KeyFile is set; set both")
	case o.TLS == nil:
	case o.CAFile != "" && o.TLS.RootCAs != nil:
		return errors.New("Options.CAFile and Options.TLS.RootCAs are both set; use one of them")
	case o.CertFile != "" && hasCertificate(o.TLS):
		return errors.New("Options.CertFile is set, and Options.TLS has a certificate too; use one of them")
	}
	return nil
}

func hasCertificate(config *tls.Config) bool {
	return len(config.Certificates) > 0 || config.GetClientCertificate != nil
}

// node is one of the URLs that a client may connect to.
type node struct {
	url     string // without the user and the password
	host    string
	address string // host and port
	useTLS  bool
	login   *url.Userinfo // nil unless the URL contains a user
}

// parseNodes parses a comma-separated list of URLs. Errors never quote a URL that may contain a password.
func parseNodes(urls string, o *Options) ([]*node, error) {
	if strings.TrimSpace(urls) == "" {
		return nil, errors.New("no URL was given; pass one such as amqp://127.0.0.1:5672")
	}
	var nodes []*node
	for i, text := range strings.Split(urls, ",") {
		n, err := parseNode(strings.TrimSpace(text), o)
		switch {
		case err == nil:
			nodes = append(nodes, n)
		case strings.Contains(urls, "@"):
			return nil, fmt.Errorf("URL number %d %w; percent-encode special characters in a password", i+1, err)
		default:
			return nil, fmt.Errorf("the URL %q %w", text, err)
		}
	}
	return nodes, nil
}

// parseNode parses one URL. An error is the second half of a sentence, such as "has a path", to which parseNodes prepends the URL
// or its position in the list.
func parseNode(text string, o *Options) (*node, error) {
	defaultPorts := map[string]string{"amqp": "5672", "amqps": "5671"}
	u, err := url.Parse(text)
	if err != nil || defaultPorts[u.Scheme] == "" || u.Hostname() == "" {
		return nil, errors.New("must have the form amqp://HOST:PORT or amqps://HOST:PORT")
	}
	if strings.Trim(u.Path, "/") != "" || u.RawQuery != "" {
		return nil, errors.New("has a path or a query, which would have no effect; remove it")
	}
	n := &node{
		host:    u.Hostname(),
		address: net.JoinHostPort(u.Hostname(), cmp.Or(u.Port(), defaultPorts[u.Scheme])),
		useTLS:  u.Scheme == "amqps",
		login:   u.User,
	}
	n.url = u.Scheme + "://" + n.address
	if o.TLS != nil && !n.useTLS {
		return nil, errors.New("does not use TLS, but the options configure it; begin the URL with amqps://")
	}
	if o.Token != nil && !n.useTLS {
		return nil, errors.New("does not use TLS, which Options.Token needs; begin the URL with amqps://")
	}
	if o.Token != nil && n.login != nil {
		return nil, errors.New("has a login, but Options.Token is set; name the user with Options.User")
	}
	return n, nil
}

// isExposed reports whether other machines could eavesdrop on the connection to n.
func (n *node) isExposed() bool {
	isLoopback := n.host == "localhost" || net.ParseIP(n.host).IsLoopback()
	return !n.useTLS && !isLoopback
}
