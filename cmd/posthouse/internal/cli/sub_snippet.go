package cli

import (
	"cmp"
	"embed"
	"io"
	"net"
	"net/url"
	"slices"
	"strconv"
	"strings"
	"text/template"

	"github.com/posthouse/posthouse/waypoint/model"
)

//go:embed snippets
var snippets embed.FS

// languages are the values of --print. Each has a template in snippets.
var languages = []string{"go", "jms", "python", "rhea"}

// snippet is the data for the templates of sub --print.
type snippet struct {
	URL, Host, Port, User, Password string
	HostPort                        string // for use in a URL
	TLS                             bool   // the URL's scheme is amqps
	CA, Cert, Key                   string // PEM files from the --tls flags; empty if not given
	Address, Name, Selector         string
	Properties                      []property // limits as link properties
}

type property struct {
	Key    string
	Number int64
	Text   string // replaces Number if not empty
	Flag   string // the same limit as a command-line flag
}

func printSnippet(w io.Writer, language, rawURL string, files clientTLS, address, name, selector string, limits model.Limits) error {
	if !slices.Contains(languages, language) {
		return usage("--print: %q is not one of %s", language, strings.Join(languages, ", "))
	}
	if name == "" {
		return usage("--print requires --durable NAME")
	}
	u, err := url.Parse(rawURL)
	if err != nil || u.Hostname() == "" || u.Scheme != "amqp" && u.Scheme != "amqps" {
		return usage("--url: %q is not amqp://HOST:PORT or amqps://HOST:PORT", rawURL)
	}
	s := snippet{URL: rawURL, Host: u.Hostname(), Port: u.Port(), Address: address, Name: name, Selector: selector}
	defaultPort := "5672"
	if s.TLS = u.Scheme == "amqps"; s.TLS {
		defaultPort, s.CA, s.Cert, s.Key = "5671", files.ca, files.cert, files.key
	}
	s.Port = cmp.Or(s.Port, defaultPort)
	s.HostPort = net.JoinHostPort(s.Host, s.Port)
	if u.User != nil {
		s.User = u.User.Username()
		s.Password, _ = u.User.Password()
	}
	s.Properties = limitProperties(limits)
	file := language + ".tmpl"
	t, err := template.New(file).Funcs(template.FuncMap{"quote": strconv.Quote, "escape": escapeQuery}).ParseFS(snippets, "snippets/"+file)
	if err != nil {
		return err
	}
	return t.Execute(w, s)
}

// escapeQuery escapes a URL query value, with %20 for a space because some clients do not decode +.
func escapeQuery(s string) string { return strings.ReplaceAll(url.QueryEscape(s), "+", "%20") }
