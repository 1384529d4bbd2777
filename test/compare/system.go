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
	mode                string  // how NATS publishes in a pipelined row; otherwise empty
	rabbit              *rabbit // kept between measurements, because it takes long to start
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
		if _, err := os.Stat(rabbitBin + "rabbitmq-server"); err != nil {
			return fmt.Errorf("RabbitMQ is not installed: run `apt-get install rabbitmq-server`, "+
				"or skip it with -systems %s", strings.Join(kinds[:3], ","))
		}
		s.version, _ = output("dpkg-query", "-W", "-f", "${source:Upstream-Version}", "rabbitmq-server")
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
func (s *system) start(o *options, base servers) (cluster, error) {
	switch s.kind {
	case kindPosthouse:
		p := &posthouse{servers: base}
		return p, p.start(s.binary, o)
	case kindRabbitMQ:
		progress("starting RabbitMQ")
		s.rabbit = &rabbit{servers: base, window: o.window}
		return s.rabbit, s.rabbit.start()
	default:
		n := &natsCluster{servers: base, window: o.window, mode: s.mode}
		return n, n.start(s.binary, s.kind == kindNATSFsync)
	}
}

// withLoad calls f with an empty cluster. name identifies the measurement in the names of profiles.
func (s *system) withLoad(o *options, setup setup, name string, bodies [][]byte, f func(*load) error) (err error) {
	l := &load{bodies: bodies, window: o.window}
	l.ctx, l.fail = context.WithCancelCause(context.Background())
	defer l.fail(nil)
	if s.rabbit != nil {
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
