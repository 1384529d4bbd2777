//go:build e2e

package conformance

import (
	"flag"
	"fmt"
	"math/rand/v2"
	"os"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/posthouse/posthouse/test/harness/cluster"
)

var (
	foreignTarget = flag.String("target", "", "host:port of the server to test; if empty, start a Posthouse node")
	nodeAddress   = flag.String("address", "conformance", "address prefix, such as /queue/conformance for RabbitMQ")
	userFlag      = flag.String("user", "", "user for SASL PLAIN; if empty, skip SASL except in the SASL tests")
	passwordFlag  = flag.String("password", "", "password for -user")
	ours          = flag.Bool("ours", false,
		"the target is a Posthouse node with the test configuration: skip nothing and expect the known deviations")
	frameTimeout = flag.Duration("frame-timeout", 10*time.Second, "timeout for each expected frame")
)

// Credentials of the Posthouse node's only user.
const (
	testUser     = "alice"
	testPassword = "open sesame"
)

// idleThreshold is the Posthouse node's idle timeout. It advertises half of it (2.4.5).
const idleThreshold = 6 * time.Second

// shared is the node under test if -target is not set. Its limits are small enough for tests to reach.
var shared = cluster.Shared{Options: cluster.Options{
	Nodes: 1,
	Env: map[string]string{
		"POSTHOUSE_AMQP_IDLE_TIMEOUT":      idleThreshold.String(),
		"POSTHOUSE_AMQP_MAX_MESSAGE_SIZE":  "1MiB",
		"POSTHOUSE_AMQP_LINK_CREDIT":       "100",
		"POSTHOUSE_AMQP_PLAIN_WITHOUT_TLS": "true", // these tests cover the SASL exchange, not confidentiality
	},
	Users:  map[string]string{testUser: testPassword},
	Config: "policies:\n  - {pattern: end-to-end.#, settlement: end-to-end}\n",
}}

func TestMain(m *testing.M) {
	cluster.SetParallelism(4)
	code := m.Run()
	shared.End()
	cluster.RemoveBinaries()
	os.Exit(code)
}

// foreign reports whether the target is not Posthouse. Tests of features that it lacks are skipped.
func foreign() bool { return *foreignTarget != "" && !*ours }

// started is the Posthouse node's address, once the first test has started it.
var (
	startMu sync.Mutex
	started string
)

// target returns the server's address.
func target(t testing.TB) string {
	t.Helper()
	if *foreignTarget != "" {
		return *foreignTarget
	}
	startMu.Lock()
	defer startMu.Unlock()
	if started == "" {
		started = shared.For(t).Nodes[0].AMQP
	}
	return started
}

// credentials returns a user and password that the target accepts with PLAIN.
func credentials(t testing.TB) (user, password string) {
	t.Helper()
	switch {
	case *userFlag != "":
		return *userFlag, *passwordFlag
	case foreign():
		t.Skip("needs -user and -password")
	}
	return testUser, testPassword
}

// unsupported reports a missing optional feature. It skips the test for a foreign target, and fails it for Posthouse.
func unsupported(t testing.TB, format string, args ...any) {
	t.Helper()
	if foreign() {
		t.Skipf("the target lacks "+format, args...)
	}
	t.Fatalf(format, args...)
}

var (
	run  = fmt.Sprintf("%08x", rand.Uint32())
	uses atomic.Int64
)

// unique returns a name that is unique across tests and runs.
func unique(name string) string { return fmt.Sprintf("%s-%s-%d", name, run, uses.Add(1)) }

// freshAddress returns an unused address.
func freshAddress() string { return unique(*nodeAddress) }

// endToEndAddress returns a fresh address at which Posthouse leaves a message unsettled until a receiver settles it.
func endToEndAddress() string {
	if foreign() {
		return freshAddress()
	}
	return "end-to-end." + freshAddress()
}
