package target

// A command takes its node and its login from three sources, in this order of precedence: the flags, the environment and a
// context (a named set of saved connection settings, as in kubectl). If the user selects the context with --context, the context
// comes before the environment.
//
// The sources are not merged field by field, because that would combine settings that do not belong together:
//
//   - The first source that names any node supplies the addresses for both AMQP (--url) and the admin API (--api), even if it has
//     only one of the two. Otherwise an admin command with `--url staging` would fall back to the context's admin API, which may
//     be the production cluster.
//   - The first source that names a login supplies the login, and a context's password is used only for the context's user.
//   - A context's login is sent only to the context's own addresses, or over TLS to a node whose certificate the context's CA has
//     signed.

import (
	"bytes"
	"cmp"
	"net/url"
	"os"
	"slices"
	"strings"

	"github.com/spf13/pflag"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/exit"
	"github.com/posthouse/posthouse/router/common/textfile"
)

// Protocol describes one of the two ways in which commands reach a node.
type Protocol struct {
	flag, variable string
	plain, secure  string // URL schemes
	defaultURL     string
	mismatch       string // the error if the user has selected a node for the other protocol only
}

// The protocols. pub, sub and bench use AMQP, and the other commands use the admin API.
var (
	AMQP = &Protocol{"--url", "$POSTHOUSE_URL", "amqp", "amqps", "amqp://127.0.0.1:5672",
		"this command uses AMQP, not the admin API: --api and $POSTHOUSE_API do not apply; pass --url amqp[s]://HOST:PORT"}
	AdminAPI = &Protocol{"--api", "$POSTHOUSE_API", "http", "https", "http://127.0.0.1:8672",
		"this command uses the admin API, not AMQP: --url and $POSTHOUSE_URL do not apply; pass --api http[s]://HOST:8672"}
)

// parse parses a node's address, which may lack the scheme. Errors do not quote the address, because it may contain a password.
func (p *Protocol) parse(address string, tlsByDefault bool) (*url.URL, error) {
	if !strings.Contains(address, "://") {
		scheme := p.plain
		if tlsByDefault {
			scheme = p.secure
		}
		address = scheme + "://" + address
	}
	u, err := url.Parse(strings.TrimRight(address, "/"))
	if err != nil || u.Hostname() == "" || (u.Scheme != p.plain && u.Scheme != p.secure) ||
		// An @ after the host means that a password contains an unescaped /, ? or #, so url.Parse has found the wrong host.
		strings.Contains(u.Path+u.RawQuery+u.Fragment, "@") {
		return nil, exit.Usagef("%s or %s: invalid URL; write %s://HOST:PORT or %s://HOST:PORT", p.flag, p.variable, p.plain, p.secure)
	}
	return u, nil
}

// parseList parses a comma-separated list of addresses. Only the first address may have a user and a password, and all addresses
// must have the same scheme.
func (p *Protocol) parseList(addresses string, tlsByDefault bool) (urls []*url.URL, err error) {
	loginEnd := strings.LastIndex(addresses, "@") + 1 // Split only after the last @, because a password may contain commas.
	if strings.Count(addresses[:loginEnd], "://") > 1 {
		return nil, exit.Usagef("%s or %s: only the first URL may have a user and a password, which apply to all", p.flag, p.variable)
	}
	parts := strings.Split(addresses[loginEnd:], ",")
	parts[0] = addresses[:loginEnd] + parts[0]
	for _, address := range parts {
		u, err := p.parse(strings.TrimSpace(address), tlsByDefault)
		if err != nil {
			return nil, err
		}
		if len(urls) > 0 && u.Scheme != urls[0].Scheme {
			return nil, exit.Usagef("%s or %s: all nodes must have the same scheme, %s:// or %s://", p.flag, p.variable, p.plain, p.secure)
		}
		tlsByDefault = u.Scheme == p.secure
		urls = append(urls, u)
	}
	return urls, nil
}

// joinURLs is the inverse of parseList.
func joinURLs(urls []*url.URL) string {
	texts := make([]string, len(urls))
	for i, u := range urls {
		texts[i] = u.String()
	}
	return strings.Join(texts, ",")
}

// Settings holds the connection settings of one source. It is also the format of a context in the contexts file.
type Settings struct {
	URL      string `yaml:"url,omitempty" json:"url,omitempty"`
	API      string `yaml:"api,omitempty" json:"api,omitempty"`
	CA       string `yaml:"tls-ca,omitempty" json:"tlsCA,omitempty"`
	Cert     string `yaml:"tls-cert,omitempty" json:"tlsCert,omitempty"`
	Key      string `yaml:"tls-key,omitempty" json:"tlsKey,omitempty"`
	User     string `yaml:"user,omitempty" json:"user,omitempty"`
	Password Secret `yaml:"password,omitempty" json:"-"`
	Token    Secret `yaml:"token,omitempty" json:"-"`
	// TokenFile is set instead of Token for an issuer's token: a JWT from an identity provider, as opposed to an API token. Such
	// a token is short-lived, so the file must be reread.
	TokenFile      string `yaml:"token-file,omitempty" json:"tokenFile,omitempty"`
	AllowPlaintext bool   `yaml:"allow-plaintext,omitempty" json:"allowPlaintext,omitempty"`

	context string // the context's name; empty for the flags and the environment
}

func (s *Settings) address(p *Protocol) string {
	if p == AMQP {
		return s.URL
	}
	return s.API
}

// Flags holds the global flags that select a node and a login.
type Flags struct {
	Settings
	PasswordFile           string // --password-file
	contextName, tokenFile string
}

// Add declares the flags. The defaults do not come from the environment, because the help would print the variables' values.
func (f *Flags) Add(set *pflag.FlagSet) {
	set.StringVar(&f.contextName, "context", "", "saved connection settings to use instead of the current context [$POSTHOUSE_CONTEXT]")
	set.StringVar(&f.URL, "url", "", "nodes for pub and sub, comma-separated (default "+AMQP.defaultURL+") [$POSTHOUSE_URL]")
	set.StringVar(&f.API, "api", "", "admin API URLs for other commands, comma-separated (default "+AdminAPI.defaultURL+") [$POSTHOUSE_API]")
	set.StringVar(&f.CA, "tls-ca", "", "PEM file of the CAs to trust instead of the system's [$POSTHOUSE_TLS_CA]")
	set.StringVar(&f.Cert, "tls-cert", "", "PEM file of a client certificate, with which pub and sub log in [$POSTHOUSE_TLS_CERT]")
	set.StringVar(&f.Key, "tls-key", "", "PEM file of the client certificate's key [$POSTHOUSE_TLS_KEY]")
	set.StringVar(&f.User, "user", "", "user to log in as [$POSTHOUSE_USER]")
	set.StringVar(&f.PasswordFile, "password-file", "", "file that holds the user's password [the password: $POSTHOUSE_PASSWORD]")
	set.StringVar(&f.tokenFile, "token-file", "", "file that holds an API token or an issuer's token [the token: $POSTHOUSE_TOKEN]")
	set.BoolVar(&f.AllowPlaintext, "allow-plaintext", false,
		"send a password or token over http:// to another machine [$POSTHOUSE_ALLOW_PLAINTEXT=true]")
}

// Check refuses a password on the command line.
func (f *Flags) Check() error {
	for _, p := range []*Protocol{AMQP, AdminAPI} {
		address := f.address(p)
		if _, rest, ok := strings.Cut(address, "://"); ok {
			address = rest
		}
		if login, _, ok := strings.CutLast(address, "@"); ok && strings.Contains(login, ":") {
			return exit.Usagef("%s: a password on the command line shows in the process list; pass --user with --password-file "+
				"or $POSTHOUSE_PASSWORD, or put the URL in %s", p.flag, p.variable)
		}
	}
	return nil
}

// Read returns the settings of the flags, with the contents of the secret files.
func (f *Flags) Read() (*Settings, error) {
	s := f.Settings
	var passwordErr, tokenErr error
	s.Password, passwordErr = readSecretFile("--password-file", f.PasswordFile)
	s.Token, tokenErr = readSecretFile("--token-file", f.tokenFile)
	if s.hasIssuerToken() && canReread(f.tokenFile) {
		s.Token = ""
		s.TokenFile = f.tokenFile
	}
	return &s, cmp.Or(passwordErr, tokenErr)
}

func fromEnvironment() *Settings {
	get := func(name string) string { return os.Getenv("POSTHOUSE_" + name) }
	return &Settings{URL: get("URL"), API: get("API"), CA: get("TLS_CA"), Cert: get("TLS_CERT"), Key: get("TLS_KEY"), User: get("USER"),
		Password: Secret(get("PASSWORD")), Token: Secret(get("TOKEN")), AllowPlaintext: get("ALLOW_PLAINTEXT") == "true"}
}

// SelectedContext returns the name of the context in effect, or "".
func (f *Flags) SelectedContext(file *ContextsFile) string {
	return cmp.Or(f.contextName, os.Getenv("POSTHOUSE_CONTEXT"), file.Current)
}

// sources returns the sources in order of precedence. It also returns the context's entry in that list, which is empty if no
// context is selected.
func (f *Flags) sources() (all []*Settings, saved *Settings, err error) {
	flags, err := f.Read()
	if err != nil {
		return nil, nil, err
	}
	file, err := LoadContexts()
	if err != nil {
		return nil, nil, err
	}
	saved = &Settings{}
	if name := f.SelectedContext(file); name != "" {
		if *saved, err = file.Get(name); err != nil {
			return nil, nil, err
		}
	}
	if f.contextName != "" {
		return []*Settings{flags, saved, fromEnvironment()}, saved, nil
	}
	return []*Settings{flags, fromEnvironment(), saved}, saved, nil
}

// first returns the first source that matches, or empty settings.
func first(sources []*Settings, match func(*Settings) bool) *Settings {
	if i := slices.IndexFunc(sources, match); i >= 0 {
		return sources[i]
	}
	return &Settings{}
}

// Resolve selects the node and the login for a protocol. It never prompts, so the target may have a user but no password.
func (f *Flags) Resolve(p *Protocol) (*Target, error) {
	sources, saved, err := f.sources()
	if err != nil {
		return nil, err
	}
	server := first(sources, func(s *Settings) bool { return s.URL != "" || s.API != "" })
	if server.address(p) == "" && server.context != "" {
		return nil, exit.Usagef("the context %s has no address for this command; pass %s", server.context, p.flag)
	} else if server.address(p) == "" && server.URL+server.API != "" {
		return nil, exit.Usagef("%s", p.mismatch)
	}
	ca := first(sources, func(s *Settings) bool { return s.CA != "" }).CA
	urls, err := p.parseList(cmp.Or(server.address(p), p.defaultURL), ca != "")
	if err != nil {
		return nil, err
	}
	u := urls[0]
	if u.User != nil {
		server.User = u.User.Username()
		if password, ok := u.User.Password(); ok {
			server.Password = Secret(password)
		}
		u.User = nil
	}
	t := &Target{protocol: p, URL: u, nodes: urls, TLS: u.Scheme == p.secure, Context: server.context}
	switch {
	case t.TLS:
		t.CA = ca
	case f.Cert != "":
		return nil, exit.Usagef("--tls-cert has no effect without TLS: begin %s with %s://", p.flag, p.secure)
	case f.CA != "":
		return nil, exit.Usagef("--tls-ca has no effect without TLS: begin %s with %s://", p.flag, p.secure)
	}
	isForeign := func(u *url.URL) bool { return !slices.Contains(strings.Split(saved.address(p), ","), u.String()) }
	// The command goes to an address that the context does not list. Withhold the context's login, unless the context's CA
	// verifies the node.
	if server != saved && slices.ContainsFunc(urls, isForeign) {
		if !sameContents(t.CA, saved.CA) {
			t.withheld, *saved = saved.context, Settings{}
		}
		saved.AllowPlaintext = false
	}
	t.hasOwnCA = t.CA != "" && (saved.context == "" || sameContents(t.CA, saved.CA))
	t.AllowPlaintext = first(sources, func(s *Settings) bool { return s.AllowPlaintext }).AllowPlaintext
	return t, t.selectLogin(sources)
}

// ErrNoUser is returned by Resolve and Select if a source has a password, but no source names a user.
var ErrNoUser = exit.Usagef("a password is given, but no user; pass --user or set $POSTHOUSE_USER")

// selectLogin sets the target's credentials from the sources. sources[0] must be the flags.
func (t *Target) selectLogin(sources []*Settings) error {
	overAMQP := t.protocol == AMQP
	hasCert := func(s *Settings) bool { return s.Cert != "" || s.Key != "" }
	login := first(sources, func(s *Settings) bool {
		return s.User != "" || s.hasIssuerToken() || (overAMQP && hasCert(s)) || (!overAMQP && s.Token != "")
	})
	password := first(sources, func(s *Settings) bool { return s.Password != "" && (s.context == "" || s.User == login.User) })
	ambient := first(sources, func(s *Settings) bool { return s.hasIssuerToken() && s.context == "" })
	lacksPassword := login.User != "" && password.Password == ""
	flags := sources[0]
	presentsCert := overAMQP && hasCert(login) && t.TLS
	if presentsCert {
		// A password or a token may accompany the certificate, because a node can require both.
		t.Cert = cmp.Or(flags.Cert, login.Cert)
		t.Key = first(sources, func(s *Settings) bool { return s.Key != "" }).Key
	}
	switch {
	case overAMQP && flags.HasToken() && !flags.hasIssuerToken():
		return exit.Usagef("--token-file: API tokens are for the admin API; pub and sub log in with an issuer's token, --user or --tls-cert")
	case login.hasIssuerToken():
		return t.useIssuerToken(login, login.User)
	case overAMQP && hasCert(login) && !t.TLS && login.User == "":
		return exit.Usagef("a client certificate has no effect without TLS: begin --url with amqps://")
	case presentsCert && (login.User == "" || lacksPassword):
		// The certificate alone logs in, so no user or password is sent.
	case !overAMQP && login.Token != "":
		t.Token = string(login.Token)
		t.SecretContext = login.context
	case lacksPassword && ambient.HasToken():
		// There is a user without a password, and an issuer's token from another source, such as $POSTHOUSE_TOKEN. Log in with
		// the token. The user name chooses among the users that the token matches.
		return t.useIssuerToken(ambient, login.User)
	case login.User != "":
		t.User = login.User
		t.Password = string(password.Password)
		t.SecretContext = password.context
	case password.Password != "":
		return ErrNoUser
	}
	return nil
}

// sameContents reports whether two files exist and are equal.
func sameContents(a, b string) bool {
	x, errA := textfile.Read(a)
	y, errB := textfile.Read(b)
	return errA == nil && errB == nil && bytes.Equal(x, y)
}
