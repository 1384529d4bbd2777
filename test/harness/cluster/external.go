package cluster

import (
	"crypto/rand"
	"fmt"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"syscall"
	"testing"
	"time"

	"github.com/posthouse/posthouse/test/harness/testenv"
)

// External is the process of a server other than Posthouse.
type External struct {
	Address string // that it listens on

	t    testing.TB
	args []string
	env  []string
	log  string
	cmd  *exec.Cmd
}

// StartExternal runs a command and waits until it listens on address. The process is killed when the test ends.
func StartExternal(t testing.TB, address string, env []string, args ...string) *External {
	t.Helper()
	s := &External{Address: address, t: t, args: args, env: env, log: filepath.Join(t.TempDir(), "log")}
	t.Cleanup(func() {
		s.Stop(syscall.SIGKILL)
		if log, _ := os.ReadFile(s.log); t.Failed() {
			t.Logf("end of the log of %s:\n%s", args[0], log[max(len(log)-4000, 0):])
		}
	})
	s.Start()
	return s
}

// Start starts the process again after Stop, and waits until it listens.
func (s *External) Start() {
	s.t.Helper()
	log, err := os.OpenFile(s.log, os.O_CREATE|os.O_APPEND|os.O_WRONLY, 0o600)
	if err != nil {
		s.t.Fatal(err)
	}
	defer log.Close()
	s.cmd = exec.Command(s.args[0], s.args[1:]...)
	s.cmd.Env = append(os.Environ(), s.env...)
	s.cmd.Stdout = log
	s.cmd.Stderr = log
	if err := s.cmd.Start(); err != nil {
		s.t.Fatal(err)
	}
	// RabbitMQ takes minutes to start while all cores are busy.
	Eventually(s.t, 5*time.Minute, func() bool {
		c, err := net.Dial("tcp", s.Address)
		return err == nil && c.Close() == nil
	}, func() string { return s.args[0] + " does not listen" })
}

// Signal sends a signal to the process.
func (s *External) Signal(signal syscall.Signal) { s.cmd.Process.Signal(signal) }

// Stop sends a signal and waits until the process has ended.
func (s *External) Stop(signal syscall.Signal) {
	if s.cmd != nil && s.cmd.Process != nil {
		s.Signal(signal)
		s.cmd.Wait()
	}
}

// rabbitServer is Debian's script. The wrapper in /usr/sbin would switch to the user rabbitmq.
const rabbitServer = "/usr/lib/rabbitmq/bin/rabbitmq-server"

// RabbitMQ configures a node of RabbitMQ 4, from Debian 13.
type RabbitMQ struct {
	Config      string // further lines of rabbitmq.conf
	Definitions string // users, virtual hosts and queues, in JSON
	Plugins     string // separated by commas
}

// StartRabbitMQ starts a RabbitMQ node of the test's own, on loopback.
func StartRabbitMQ(t testing.TB, o RabbitMQ) *External {
	t.Helper()
	dir := t.TempDir()
	address := testenv.FreeAddress(t)
	epmdPort := testenv.FreePort(t)
	write := func(name, content string) string {
		path := filepath.Join(dir, name)
		if err := os.WriteFile(path, []byte(content), 0o400); err != nil {
			t.Fatal(err)
		}
		return path
	}
	write(".erlang.cookie", rand.Text())
	config := fmt.Sprintf("listeners.tcp.1 = %s\nlog.console = true\nlog.file = false\nload_definitions = %s\n%s",
		address, write("definitions.json", o.Definitions), o.Config)
	env := []string{
		"HOME=" + dir, fmt.Sprint("ERL_EPMD_PORT=", epmdPort), "ERL_EPMD_ADDRESS=127.0.0.1",
		"ERL_FLAGS=-kernel inet_dist_use_interface {127,0,0,1}", fmt.Sprint("RABBITMQ_DIST_PORT=", testenv.FreePort(t)),
		"RABBITMQ_NODENAME=rabbit@localhost", "RABBITMQ_MNESIA_BASE=" + dir, "RABBITMQ_LOG_BASE=" + dir,
		"RABBITMQ_CONF_ENV_FILE=" + filepath.Join(dir, "none"),
		"RABBITMQ_ENABLED_PLUGINS_FILE=" + write("plugins", "["+o.Plugins+"]."),
		"RABBITMQ_CONFIG_FILE=" + write("rabbitmq.conf", config),
		"RUNNING_UNDER_SYSTEMD=true", // the script then execs the server, which keeps the pid
	}
	StartExternal(t, fmt.Sprint("127.0.0.1:", epmdPort), env, testenv.InDebian13("epmd")...)
	return StartExternal(t, address, env, testenv.InDebian13(rabbitServer)...)
}
