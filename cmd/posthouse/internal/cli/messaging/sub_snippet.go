package messaging

import (
	"embed"
	"io"
	"net"
	"net/url"
	"slices"
	"strconv"
	"strings"
	"text/template"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/exit"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/target"
	"github.com/posthouse/posthouse/router/common/model"
)

//go:embed snippets
var snippets embed.FS

// languages are the values of sub --print, which prints the source of an equivalent consumer program. Each language has a
// template in the directory snippets.
var languages = []string{"go", "jms", "python", "rhea"}

// snippet is the data for the templates of sub --print.
type snippet struct {
	URL, Host, Port         string
	User                    string // if set, the program reads the password from $POSTHOUSE_PASSWORD
	HostPort                string // for use in a URL
	TLS                     bool   // the URL's scheme is amqps
	CA, Cert, Key           string // PEM files; empty if not given
	Address, Name, Selector string
	Properties              []property // limits as link properties

	URLs     string   // all nodes, comma-separated
	GoLimits []string // assignments to the fields of client.Limits
}

// GoNeedsTime reports whether the Go program uses package time.
func (s snippet) GoNeedsTime() bool { return strings.Contains(strings.Join(s.GoLimits, " "), "time.") }

func printSnippet(w io.Writer, language string, node *target.Target, address, name, selector string, limits model.Limits) error {
	if !slices.Contains(languages, language) {
		return exit.Usagef("--print: %q is not one of %s", language, strings.Join(languages, ", "))
	}
	if name == "" {
		return exit.Usagef("--print requires --durable NAME")
	}
	s := snippet{URL: node.URL.String(), Host: node.URL.Hostname(), Port: target.AMQPPort(node.URL), User: node.User,
		TLS: node.TLS, CA: node.CA, Cert: node.Cert, Key: node.Key, Address: address, Name: name, Selector: selector}
	s.HostPort = net.JoinHostPort(s.Host, s.Port)
	s.Properties = limitProperties(limits)
	s.URLs = node.URLs()
	s.GoLimits = goLimits(limits)
	file := language + ".tmpl"
	t, err := template.New(file).Funcs(template.FuncMap{"quote": strconv.Quote, "escape": escapeQuery}).ParseFS(snippets, "snippets/"+file)
	if err != nil {
		return err
	}
	return t.Execute(w, s)
}

// escapeQuery escapes a URL query value, with %20 for a space because some clients do not decode +.
func escapeQuery(s string) string { return strings.ReplaceAll(url.QueryEscape(s), "+", "%20") }
