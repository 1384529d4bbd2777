package config

import (
	"fmt"
	"net"
	"regexp"
	"strconv"
	"strings"
	"time"

	"github.com/posthouse/posthouse/router/websocket"
	"github.com/posthouse/posthouse/waypoint/model"
)

// The kinds of values. Each returns what stores a text, or says what is wrong with it and what to write.

func text(to *string) func(string) error {
	return func(s string) error { *to = s; return nil }
}

var nameRE = regexp.MustCompile(`^[A-Za-z0-9]([A-Za-z0-9._-]{0,62}[A-Za-z0-9])?$`)

func name(to *string) func(string) error {
	return func(s string) error {
		if !nameRE.MatchString(s) {
			return fmt.Errorf("%q is not a name: letters, digits, and . _ - between them, 64 at most", s)
		}
		*to = s
		return nil
	}
}

func hostPort(to *string) func(string) error {
	return func(s string) error {
		if _, port, err := net.SplitHostPort(s); err != nil || port == "" {
			return fmt.Errorf("%q is not HOST:PORT; write e.g. 127.0.0.1:5672", s)
		} else if n, err := strconv.Atoi(port); err != nil || n < 0 || n > 65535 {
			return fmt.Errorf("%q: port %s is not between 0 and 65535", s, port)
		}
		*to = s
		return nil
	}
}

// reachable is a host:port that others can connect to.
func reachable(to *string) func(string) error {
	return func(s string) error {
		if err := hostPort(to)(s); err != nil {
			return err
		}
		if host, port, _ := net.SplitHostPort(s); IsWildcard(host) || port == "0" {
			return fmt.Errorf("%q is nowhere that a client could connect to; write e.g. a.example.com:5672", s)
		}
		return nil
	}
}

// IsWildcard tells whether a host to listen on means all addresses of the machine.
func IsWildcard(host string) bool {
	ip := net.ParseIP(host)
	return host == "" || ip != nil && ip.IsUnspecified()
}

// IsLoopback tells whether a host:port can be reached from its own machine only.
func IsLoopback(address string) bool {
	host, _, _ := net.SplitHostPort(address)
	ip := net.ParseIP(host)
	return host == "localhost" || ip != nil && ip.IsLoopback()
}

func origins(to *websocket.Origins) func(string) error {
	return func(s string) (err error) {
		*to, err = websocket.ParseOrigins(s)
		return err
	}
}

func positive(to *int) func(string) error {
	return func(s string) error {
		n, err := strconv.Atoi(s)
		if err != nil || n < 1 {
			return fmt.Errorf("%q is not a whole number from 1 on", s)
		}
		*to = n
		return nil
	}
}

func boolean(to *bool) func(string) error {
	return func(s string) error {
		switch s {
		case "true":
			*to = true
		case "false":
			*to = false
		default:
			return fmt.Errorf("%q is neither true nor false", s)
		}
		return nil
	}
}

func oneOf(to *string, values ...string) func(string) error {
	return func(s string) error {
		for _, v := range values {
			if s == v {
				*to = s
				return nil
			}
		}
		return fmt.Errorf("%q is not one of %s", s, strings.Join(values, ", "))
	}
}

func duration(to *time.Duration) func(string) error {
	return func(s string) error {
		d, err := model.ParseDuration(s)
		if err != nil {
			return err
		}
		*to = d
		return nil
	}
}

func size(to *int64) func(string) error {
	return func(s string) error {
		n, err := model.ParseSize(s)
		if err != nil {
			return err
		}
		*to = n
		return nil
	}
}

// binary are the units that FormatSize writes.
var binary = []struct {
	suffix string
	bytes  int64
}{{"TiB", 1 << 40}, {"GiB", 1 << 30}, {"MiB", 1 << 20}, {"KiB", 1 << 10}}

// FormatSize writes a size with the largest binary unit that leaves a number of at least 1.
func FormatSize(n int64) string {
	for _, unit := range binary {
		if n >= unit.bytes {
			f := strconv.FormatFloat(float64(n)/float64(unit.bytes), 'f', 1, 64)
			return strings.TrimSuffix(f, ".0") + unit.suffix
		}
	}
	return strconv.FormatInt(n, 10) + "B"
}

// FormatDuration writes a duration so that peer.ParseDuration reads it, whole days as days.
func FormatDuration(d time.Duration) string { return model.FormatDuration(d) }

// optional leaves a setting empty, or sets it.
func optional(set func(string) error) func(string) error {
	return func(s string) error {
		if s == "" {
			return nil
		}
		return set(s)
	}
}

// names is a list with commas. The last character of one may be *.
func names(to *[]string) func(string) error {
	return func(s string) error {
		*to = nil
		for _, one := range strings.FieldsFunc(s, func(c rune) bool { return c == ',' || c == ' ' }) {
			var checked string
			if begin, ok := strings.CutSuffix(one, "*"); name(&checked)(begin+"x") != nil || !ok && name(&checked)(one) != nil {
				return fmt.Errorf("%q is neither a name nor the beginning of some with a * behind it", one)
			}
			*to = append(*to, one)
		}
		return nil
	}
}

// hostNames parses a comma-separated list of DNS names, or *.
func hostNames(to *[]string) func(string) error {
	return func(s string) error {
		*to = strings.FieldsFunc(s, func(c rune) bool { return c == ',' || c == ' ' })
		for _, host := range *to {
			if host != "*" && strings.ContainsAny(host, "*/:") {
				return fmt.Errorf("%q is not a host name; write it without scheme, port or wildcard, e.g. posthouse.example.com", host)
			}
		}
		if len(*to) == 0 {
			*to = nil
		}
		return nil
	}
}
