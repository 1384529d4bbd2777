package target

import (
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"net"
	"net/url"
	"slices"

	"github.com/spf13/cobra"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/exit"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/output"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/config"
	"github.com/posthouse/posthouse/router/common/textfile"
)

// Target is the node that a command connects to, together with the login. At most one of Password and Token is set.
type Target struct {
	protocol      *Protocol
	nodes         []*url.URL // the candidates, in order; without a user or password, so that they can be printed
	URL           *url.URL   // the node in use, which OpenAdmin chooses from nodes
	TLS           bool
	CA, Cert, Key string // PEM files
	// hasOwnCA is true if the user has configured a CA. If a context (see below) applies, only that context's CA counts. PeerURL
	// may then send the login to any node whose certificate the CA has signed. The system's CAs do not count, because they also
	// sign unrelated hosts.
	hasOwnCA       bool
	tlsConfig      *tls.Config // set by Select
	User, Password string
	passwordFile   string // set by Select if Password came from a file
	Token          string
	tokenFile      string // set if Token must be read again for each use
	AllowPlaintext bool

	// A context is a saved set of addresses with a login, as in kubectl. Each of the following fields names a context, or is
	// empty.
	Context       string // the context that supplied URL
	SecretContext string // the context that supplied Password or Token
	withheld      string // the selected context, if its login must not be sent to URL
}

// Select returns a target that is ready to connect. Unlike Resolve, it loads the TLS files and may prompt for a password. Without
// --allow-plaintext, Select refuses to send a login to a remote admin API without TLS.
func (f *Flags) Select(cmd *cobra.Command, p *Protocol) (*Target, error) {
	t, err := f.Resolve(p)
	if err != nil {
		return nil, err
	}
	if t.tlsConfig, err = loadTLS(t.CA, t.Cert, t.Key); err != nil {
		return nil, err
	}
	if p == AdminAPI && t.exposed() && (t.User != "" || t.Token != "") && !t.AllowPlaintext {
		return nil, exit.Usagef("%s would expose the password or token to the network; begin --api with https://, or pass --allow-plaintext",
			t.URLs())
	}
	usesPassword := t.User != "" && t.Token == ""
	if usesPassword {
		t.passwordFile = f.PasswordFile
	}
	if usesPassword && t.Password == "" {
		if output.Terminal(cmd.InOrStdin()) == nil {
			return nil, exit.Usagef("no password for user %q; pass --password-file or set $POSTHOUSE_PASSWORD", t.User)
		}
		if t.Password, err = output.PromptSecret(cmd, fmt.Sprintf("Password of %s at %s", t.User, t.URL.Host)); err != nil {
			return nil, err
		}
	}
	return t, nil
}

// AdminTargetFor lets a command that uses AMQP also use the admin API. Given the AMQP target from Select, it returns the admin
// API that is configured with that target. It reuses the AMQP login, so it never prompts. It returns nil if there is no such API,
// or if a request would expose the login.
func (f *Flags) AdminTargetFor(node *Target) *Target {
	flags := *f
	// Do not read the secret files again, because they may be pipes that Select has consumed.
	flags.PasswordFile, flags.tokenFile = "", ""
	t, err := flags.Resolve(AdminAPI)
	if err != nil || (t.exposed() && !t.AllowPlaintext) {
		return nil
	}
	if t.withheld != "" && node.withheld == "" {
		// The context's login is allowed for the AMQP address, but not for this admin API's address. The login of node may be the
		// context's, so it must not be reused.
		return nil
	}
	t.User, t.Password, t.Token, t.tokenFile = node.User, node.Password, node.Token, node.tokenFile
	if t.tlsConfig, err = loadTLS(t.CA, "", ""); err != nil {
		return nil
	}
	return t
}

// exposed reports whether the connection could be unencrypted and leave this machine, for any of the target's nodes.
func (t *Target) exposed() bool {
	return !t.TLS && (isRemote(t.URL) || slices.ContainsFunc(t.nodes, isRemote))
}

func isRemote(u *url.URL) bool { return !IsLoopback(u.Hostname()) }

// IsLoopback reports whether host, a name or an IP address without a port, is a loopback address.
func IsLoopback(host string) bool { return config.IsLoopback(net.JoinHostPort(host, "0")) }

// loadTLS returns a client's TLS configuration. Each of the PEM files is optional.
func loadTLS(ca, cert, key string) (*tls.Config, error) {
	c := &tls.Config{MinVersion: tls.VersionTLS12}
	if ca != "" {
		pem, err := textfile.Read(ca)
		if err != nil {
			return nil, exit.Usagef("--tls-ca: %w", err)
		}
		c.RootCAs = x509.NewCertPool()
		if !c.RootCAs.AppendCertsFromPEM(pem) {
			return nil, exit.Usagef("--tls-ca: %s contains no PEM certificate", ca)
		}
	}
	if (cert == "") != (key == "") {
		return nil, exit.Usagef("--tls-cert and --tls-key must be used together")
	}
	if cert != "" {
		pair, err := textfile.ReadKeyPair(cert, key)
		if err != nil {
			return nil, exit.Usagef("--tls-cert: %w", err)
		}
		c.Certificates = []tls.Certificate{pair}
	}
	return c, nil
}

// loginMissing returns the message for a node that has refused an anonymous client.
func (t *Target) loginMissing() string {
	how := "pass --user, or select a context that has a login (`posthouse context --help`)"
	if t.withheld != "" {
		how = fmt.Sprintf("pass --user. The login of the context %s is sent only to its own address, "+
			"or over TLS to nodes that its CA has signed", t.withheld)
	}
	return "the node requires a login; " + how
}

// loginRefused returns the message for a node that has refused the password or token.
func (t *Target) loginRefused() string {
	text := fmt.Sprintf("login as %q failed: the user name or password is wrong", t.User)
	if t.Token != "" {
		text = "login failed: the token is wrong, expired or revoked"
	}
	if t.SecretContext != "" {
		text += fmt.Sprintf(" (it comes from the context %s)", t.SecretContext)
	}
	return text
}

// explainConnect adds advice to a TCP or TLS error.
func (t *Target) explainConnect(err error) error {
	p := t.protocol
	var advice string
	switch {
	case isError[x509.UnknownAuthorityError](err) && t.CA != "":
		advice = t.CA + " did not sign the node's certificate; --tls-ca names another CA"
	case isError[x509.UnknownAuthorityError](err):
		advice = "--tls-ca names the CA that signed the node's certificate"
	case isError[x509.HostnameError](err):
		advice = "use a name in the certificate, or add this one with `posthouse cert issue --host`"
	case isError[tls.RecordHeaderError](err):
		advice = fmt.Sprintf("if this port has no TLS, begin %s with %s://", p.flag, p.plain)
	case isDialError(err) && len(t.nodes) > 1:
		advice = fmt.Sprintf("is any of %s running? %s selects other nodes", t.URLs(), p.flag)
	case isDialError(err) && t.Context != "":
		advice = fmt.Sprintf("is it running? It comes from the context %s; %s selects another node", t.Context, p.flag)
	case isDialError(err):
		advice = fmt.Sprintf("is it running? %s or %s selects another node", p.flag, p.variable)
	default:
		return err
	}
	return fmt.Errorf("%w (%s)", err, advice)
}

func isDialError(err error) bool {
	opErr, ok := errors.AsType[*net.OpError](err)
	return ok && opErr.Op == "dial"
}

func isError[E error](err error) bool {
	_, ok := errors.AsType[E](err)
	return ok
}
