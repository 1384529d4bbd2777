package websocket

import (
	"fmt"
	"net/http"
	"net/url"
	"path"
	"strings"
)

// Origins lists the origins of web pages that may connect. A pattern is a host (app.example.com, *.example.com:8443), a
// host with a scheme (https://app.example.com), or * for any origin.
type Origins []string

// ParseOrigins parses a comma-separated list of patterns.
func ParseOrigins(list string) (Origins, error) {
	var all Origins
	for p := range strings.SplitSeq(list, ",") {
		p = strings.ToLower(strings.TrimSpace(p))
		if p == "" {
			continue
		}
		host := strings.TrimPrefix(strings.TrimPrefix(p, "https://"), "http://")
		if _, err := path.Match(p, ""); err != nil || strings.Contains(host, "/") {
			return nil, fmt.Errorf("invalid origin %q; use a form such as https://app.example.com or *.example.com", p)
		}
		all = append(all, p)
	}
	return all, nil
}

// check returns an error if the request comes from a web page that may not connect. Without this check, any page could reach a
// node through a visitor's browser. Clients other than browsers pass, because they send either no Origin or the host that they
// connect to.
func (o Origins) check(r *http.Request) error {
	origin := strings.ToLower(r.Header.Get("Origin"))
	if origin == "" {
		return nil
	}
	u, err := url.Parse(origin)
	if err == nil && u.Host != "" && u.Host == strings.ToLower(r.Host) {
		return nil
	}
	for _, p := range o {
		target := origin
		if err == nil && u.Host != "" && !strings.Contains(p, "://") {
			target = u.Host
		}
		if ok, _ := path.Match(p, target); ok || p == "*" {
			return nil
		}
	}
	return fmt.Errorf("the Origin %q differs from the host %q, and is not in amqp.websocket.origins", origin, r.Host)
}
