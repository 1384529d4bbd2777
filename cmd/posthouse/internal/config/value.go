package config

import (
	"fmt"
	"math"
	"net"
	"net/netip"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/posthouse/posthouse/router/common/model"
)

// value is the type of a setting: a placeholder for the help, and a parser that stores into the configuration.
type value struct {
	typeName string
	set      func(text string) error
}

// parsed returns a value that stores the result of parse in *to.
func parsed[T any](typeName string, to *T, parse func(string) (T, error)) value {
	return value{typeName, func(s string) error {
		v, err := parse(s)
		if err == nil {
			*to = v
		}
		return err
	}}
}

func duration(to *time.Duration) value { return parsed("DURATION", to, model.ParseDuration) }

// timeout is like duration but refuses zero, because a timeout cannot be turned off.
func timeout(to *time.Duration) value { return parsed("DURATION", to, aboveZero(model.ParseDuration)) }

func size(to *int64) value { return parsed("SIZE", to, aboveZero(model.ParseSize)) }

// aboveZero wraps parse so that zero is an error. The node's components would silently replace zero with a default, and a value
// that an operator has set must never be changed silently (G18).
func aboveZero[T ~int64](parse func(string) (T, error)) func(string) (T, error) {
	return func(s string) (T, error) {
		v, err := parse(s)
		if err == nil && v == 0 {
			err = fmt.Errorf("%q must be greater than zero; omit it to use the default", s)
		}
		return v, err
	}
}

func text(typeName string, to *string) value {
	return value{typeName, func(s string) error { *to = s; return nil }}
}

var nameRE = regexp.MustCompile(`^[A-Za-z0-9]([A-Za-z0-9._-]{0,62}[A-Za-z0-9])?$`)

// CheckName returns an error unless s is valid as the name of a node.
func CheckName(s string) error {
	if !nameRE.MatchString(s) {
		return fmt.Errorf("%q is not a valid name; use up to 64 letters and digits, with . _ - between them", s)
	}
	return nil
}

func name(to *string) value {
	return value{"NAME", func(s string) error {
		if err := CheckName(s); err != nil {
			return err
		}
		*to = s
		return nil
	}}
}

func parseVirtualHost(s string) (string, error) {
	if s == "" || strings.HasPrefix(s, "vhost:") {
		return "", fmt.Errorf("%q is not the name of a virtual host; write it like / or production", s)
	}
	return s, nil
}

// zoneRE is the syntax of a Kubernetes label value that is not empty.
var zoneRE = regexp.MustCompile(`^[A-Za-z0-9]([A-Za-z0-9._-]{0,61}[A-Za-z0-9])?$`)

// CheckZone returns an error unless s is valid as a node's zone. The empty string is valid, and means no zone.
func CheckZone(s string) error {
	if s != "" && !zoneRE.MatchString(s) {
		return fmt.Errorf("%q is not a valid zone; use up to 63 letters and digits, with . _ - between them", s)
	}
	return nil
}

func zone(to *string) value {
	return parsed("NAME", to, func(s string) (string, error) { return s, CheckZone(s) })
}

const replicasRemedy = "use 3 or 5, or 0 to store every shard on every member"

// CheckReplicas returns an error unless n is valid as Cluster.Replicas.
func CheckReplicas(n int) error {
	if n != 0 && n != 3 && n != 5 {
		return fmt.Errorf("a shard cannot have %d replicas; %s", n, replicasRemedy)
	}
	return nil
}

func replicas(to *int) value {
	return parsed("0|3|5", to, func(s string) (int, error) {
		n, err := strconv.Atoi(s)
		if err != nil {
			return 0, fmt.Errorf("%q is not a number; %s", s, replicasRemedy)
		}
		return n, CheckReplicas(n)
	})
}

func hostPort(to *string) value {
	return value{"HOST:PORT", func(s string) error {
		if _, port, err := net.SplitHostPort(s); err != nil || port == "" {
			return fmt.Errorf("%q is not HOST:PORT, such as 127.0.0.1:5672", s)
		} else if n, err := strconv.Atoi(port); err != nil || n < 0 || n > 65535 {
			return fmt.Errorf("%q: port %s is not between 0 and 65535", s, port)
		}
		*to = s
		return nil
	}}
}

// reachable parses a host:port that other machines can connect to, so it refuses a wildcard host and port 0.
func reachable(to *string) value {
	return value{"HOST:PORT", func(s string) error {
		if err := hostPort(to).set(s); err != nil {
			return err
		}
		if host, port, _ := net.SplitHostPort(s); IsWildcard(host) || port == "0" {
			return fmt.Errorf("%q is not an address that others can connect to; use one such as a.example.com:5672", s)
		}
		return nil
	}}
}

// IsWildcard reports whether listening on host means listening on all interfaces.
func IsWildcard(host string) bool {
	ip := net.ParseIP(host)
	return host == "" || (ip != nil && ip.IsUnspecified())
}

// IsLoopback reports whether a host:port is reachable only from the local machine.
func IsLoopback(address string) bool {
	host, _, _ := net.SplitHostPort(address)
	ip := net.ParseIP(host)
	return host == "localhost" || (ip != nil && ip.IsLoopback())
}

func positive(to *int) value {
	return value{"N", func(s string) error {
		n, err := model.ParseCount(s)
		if err != nil || n < 1 || n > math.MaxInt {
			return fmt.Errorf("%q is not a positive integer", s)
		}
		*to = int(n)
		return nil
	}}
}

func boolean(to *bool) value {
	return value{"true|false", func(s string) error {
		if s != "true" && s != "false" {
			return fmt.Errorf("%q is neither true nor false", s)
		}
		*to = s == "true"
		return nil
	}}
}

func oneOf(typeName string, to *string, values ...string) value {
	return value{typeName, func(s string) error {
		if !slices.Contains(values, s) {
			return fmt.Errorf("%q is not one of %s", s, strings.Join(values, ", "))
		}
		*to = s
		return nil
	}}
}

var binaryUnits = []struct {
	suffix string
	bytes  int64
}{{"TiB", 1 << 40}, {"GiB", 1 << 30}, {"MiB", 1 << 20}, {"KiB", 1 << 10}}

// FormatSize formats a size for people, rounded to one decimal in the largest binary unit that fits.
func FormatSize(n int64) string {
	for _, unit := range binaryUnits {
		if n >= unit.bytes {
			f := strconv.FormatFloat(float64(n)/float64(unit.bytes), 'f', 1, 64)
			return strings.TrimSuffix(f, ".0") + unit.suffix
		}
	}
	return strconv.FormatInt(n, 10) + "B"
}

// optionalAddress extends an address parser, such as hostPort, so that empty text clears the address.
func optionalAddress(parse func(*string) value, to *string) value {
	v := parse(to)
	return value{v.typeName, func(s string) error {
		if s == "" {
			*to = ""
			return nil
		}
		return v.set(s)
	}}
}

// names parses a comma-separated list of node names, each of which may end in *.
func names(to *[]string) value {
	return value{"NAME,...", func(s string) error {
		*to = nil
		for _, one := range strings.FieldsFunc(s, func(c rune) bool { return c == ',' || c == ' ' }) {
			if begin, ok := strings.CutSuffix(one, "*"); !nameRE.MatchString(begin+"x") || (!ok && !nameRE.MatchString(one)) {
				return fmt.Errorf("%q is neither a node name nor a prefix followed by *", one)
			}
			*to = append(*to, one)
		}
		return nil
	}}
}

// hostNames parses a comma-separated list of DNS names, or *.
func hostNames(to *[]string) value {
	return value{"HOST,...", func(s string) error {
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
	}}
}

// networks parses a comma-separated list of IP addresses and CIDR networks.
func networks(to *[]netip.Prefix) value {
	return value{"CIDR,...", func(s string) error {
		*to = nil
		for _, one := range strings.FieldsFunc(s, func(c rune) bool { return c == ',' || c == ' ' }) {
			network, err := netip.ParsePrefix(one)
			if ip, ipErr := netip.ParseAddr(one); ipErr == nil {
				network, err = ip.Prefix(ip.BitLen())
			}
			if err != nil || network.Addr().Is4In6() {
				return fmt.Errorf("%q is neither an IP address nor a network; write it like 10.0.0.5, 10.1.0.0/24 or fd00::/64", one)
			}
			*to = append(*to, network)
		}
		return nil
	}}
}
