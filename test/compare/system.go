package main

import (
	"context"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
)

// system is a server program with a configuration.
type system struct {
	name, kind, version string
	binary              string
	rabbit              *rabbit // kept between measurements, because it takes long to start
}

// contender is a system in one of its modes.
type contender struct {
	*system
	mode string // empty if the system has only one mode in the row
}

// withMode returns a system's name, followed by its mode if it has one.
func withMode(name, mode string) string {
	if mode == "" {
		return name
	}
	return name + " (" + mode + ")"
}

// findSystems builds or locates the selected systems.
func findSystems(o *options) (systems []*system, err error) {
	for _, kind := range o.systems {
		if !slices.Contains(kinds, kind) {
			return nil, fmt.Errorf("-systems: unknown system %q; choose from %s", kind, strings.Join(kinds, ","))
		}
		binaries := []string{""}
		if kind == kindPosthouse {
			binaries = o.binaries
		}
		for _, binary := range binaries {
			s := &system{name: kind, kind: kind, binary: binary}
			if err := s.find(o); err != nil {
				return nil, err
			}
			if slices.ContainsFunc(systems, func(other *system) bool { return other.name == s.name }) {
				return nil, fmt.Errorf("two systems are named %q; list each once, or rename a binary", s.name)
			}
			systems = append(systems, s)
		}
	}
	return systems, nil
}

func (s *system) find(o *options) (err error) {
	switch {
	case s.kind == kindRabbitMQ:
		s.version, err = output(inDebian13("dpkg-query", "-W", "-f", "${source:Upstream-Version}", "rabbitmq-server")...)
		if err != nil {
			return fmt.Errorf("cannot find RabbitMQ: %w; as root, run `.ci/debian13 install rabbitmq-server` and then "+
				"this program, or skip RabbitMQ with -systems %s", err, strings.Join(kinds[:3], ","))
		}
		return nil
	case s.kind != kindPosthouse:
		progress("building %s", s.name)
		if s.binary, err = output("go", "-C", "test/compare", "tool", "-n", "nats-server"); err != nil {
			return err
		}
		s.version, err = output(s.binary, "--version")
		s.version = strings.TrimPrefix(s.version, "nats-server: v")
		return err
	case s.binary == ".":
		progress("building posthouse")
		s.binary = filepath.Join(o.dir, "posthouse")
		s.version, _ = output("git", "describe", "--tags", "--always", "--dirty")
		_, err = output("go", "build", "-o", s.binary, "./cmd/posthouse")
		return err
	}
	s.name, s.version = filepath.Base(s.binary), "("+s.binary+")"
	if s.name == kindPosthouse {
		s.name = s.binary
	}
	if s.binary, err = filepath.Abs(s.binary); err == nil {
		_, err = output(s.binary, "version")
	}
	return err
}

// output runs a command and returns its standard output.
func output(args ...string) (string, error) {
	cmd := exec.Command(args[0], args[1:]...)
	cmd.Env, cmd.Stderr = append(os.Environ(), "CGO_ENABLED=0"), os.Stderr
	out, err := cmd.Output()
	if err != nil {
		err = fmt.Errorf("%s: %w", strings.Join(args, " "), err)
	}
	return strings.TrimSpace(string(out)), err
}

// start starts a cluster. The caller must stop it, even after an error.
func (s contender) start(o *options, base servers) (cluster, error) {
	switch s.kind {
	case kindPosthouse:
		p := &posthouse{amqpCluster: amqpCluster{servers: base}}
		return p, p.start(s.binary, o)
	case kindRabbitMQ:
		progress("starting RabbitMQ")
		s.rabbit = &rabbit{amqpCluster: amqpCluster{servers: base}, mode: s.mode}
		return s.rabbit, s.rabbit.start(o.window)
	default:
		n := &natsCluster{servers: base, window: o.window, mode: s.mode}
		return n, n.start(s.binary, s.kind == kindNATSFsync)
	}
}

// withLoad calls f with an empty cluster. name identifies the measurement in the names of profiles.
func (s contender) withLoad(o *options, setup setup, name string, bodies [][]byte, f func(*load) error) (err error) {
	l := &load{bodies: bodies, window: o.window}
	l.ctx, l.fail = context.WithCancelCause(context.Background())
	defer l.fail(nil)
	if s.rabbit != nil {
		s.rabbit.mode = s.mode
		l.cluster = s.rabbit
	} else {
		var base servers
		if base, err = newServers(o.dir, setup); err != nil {
			return err
		}
		l.cluster, err = s.start(o, base)
	}
	if p, ok := l.cluster.(*posthouse); ok && o.profile != "" {
		prefix := filepath.Join(o.profile, strings.ReplaceAll(s.name+"."+name, "/", "-"))
		l.profile = func() func() { return p.profile(prefix, o.length, l.fail) }
	}
	if err == nil {
		err = f(l)
	}
	if cause := context.Cause(l.ctx); cause != nil {
		err = cause // the first failure
	}
	if err == nil && s.rabbit != nil {
		if err = s.rabbit.reset(); err == nil {
			return nil
		}
	}
	if err != nil {
		err = fmt.Errorf("%w%s", err, l.base().logs())
	}
	l.stop()
	s.rabbit = nil
	return err
}
