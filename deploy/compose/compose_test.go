//go:build external

// Package compose checks that the containers of this folder are a cluster that works. It needs Docker and the
// build tag "external".
package compose

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/test/harness/cluster"
	"github.com/posthouse/posthouse/test/harness/ledger"
	"github.com/posthouse/posthouse/test/harness/plainamqp"
	"github.com/posthouse/posthouse/test/harness/testenv"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// stack is one test's Compose project, in its own copy of the repository.
type stack struct {
	t       *testing.T
	root    string
	project string
	env     []string
	amqp    []string
	api     []string
}

// run runs a command in the copy's root and returns its output.
func (s *stack) run(name string, args ...string) (string, error) {
	cmd := exec.Command(name, args...)
	cmd.Dir, cmd.Env = s.root, s.env
	out, err := cmd.CombinedOutput()
	return strings.TrimSpace(string(out)), err
}

func (s *stack) must(name string, args ...string) string {
	s.t.Helper()
	out, err := s.run(name, args...)
	if err != nil {
		s.t.Fatalf("%s %s: %v\n%s", name, strings.Join(args, " "), err, out)
	}
	return out
}

// container returns the ID of a node's container.
func (s *stack) container(node string) string {
	return s.must("docker", "ps", "--all", "--quiet", "--filter", "label=com.docker.compose.project="+s.project,
		"--filter", "label=com.docker.compose.service="+node)
}

// read returns a file that the script has generated.
func (s *stack) read(name string) string {
	return s.must("cat", filepath.Join("deploy/compose/cluster", name))
}

// newStack copies what a fresh clone has, and none of the files that the script may have generated in this one.
func newStack(t *testing.T) *stack {
	t.Helper()
	if out, err := exec.Command("docker", "info").CombinedOutput(); err != nil {
		t.Skipf("the Docker daemon is unreachable: %v: %s", err, out)
	}
	compose := "docker compose"
	if exec.Command("docker", "compose", "version").Run() != nil {
		compose = "docker-compose"
		if _, err := exec.LookPath(compose); err != nil {
			t.Skip("Docker Compose is not installed")
		}
	}
	s := &stack{t: t, root: t.TempDir(), project: fmt.Sprintf("posthouse-test-%d", os.Getpid())}
	s.must("sh", "-c", `tar -C "$0" -cf - go.mod go.sum cmd raft router storage waypoint deploy/image/build deploy/image/Dockerfile \
		deploy/image/prepare deploy/packages/licenses LICENSE \
		deploy/image/posthouse.yaml deploy/compose/up deploy/compose/docker-compose.yml | tar -xf -`, testenv.Root())
	s.env = append(os.Environ(), "COMPOSE_PROJECT_NAME="+s.project, "IMAGE="+s.project)
	for _, node := range []string{"A", "B", "C"} {
		amqp, api := testenv.FreePort(t), testenv.FreePort(t)
		s.env = append(s.env, fmt.Sprintf("AMQP_%s=%d", node, amqp), fmt.Sprintf("API_%s=%d", node, api))
		s.amqp = append(s.amqp, fmt.Sprintf("amqps://127.0.0.1:%d", amqp))
		s.api = append(s.api, fmt.Sprintf("https://127.0.0.1:%d", api))
	}
	t.Cleanup(func() {
		if t.Failed() {
			out, _ := s.run("sh", "-c", "cd deploy/compose && "+compose+" logs --tail 30")
			t.Log(out)
		}
		s.run("sh", "-c", "cd deploy/compose && "+compose+" down --volumes --rmi all --timeout 0")
	})
	return s
}

func (s *stack) tls() *tls.Config {
	roots := x509.NewCertPool()
	roots.AppendCertsFromPEM([]byte(s.read("ca/ca.crt")))
	return &tls.Config{RootCAs: roots}
}

func (s *stack) dial(node int, login goamqp.SASLType) (*goamqp.Conn, error) {
	ctx, cancel := context.WithTimeout(context.Background(), 20*time.Second)
	defer cancel()
	return goamqp.Dial(ctx, s.amqp[node], &goamqp.ConnOptions{TLSConfig: s.tls(), SASLType: login})
}

// app connects to a node as the application user.
func (s *stack) app(node int) *goamqp.Conn {
	s.t.Helper()
	conn, err := s.dial(node, goamqp.SASLTypePlain("app", s.read("app.password")))
	if err != nil {
		s.t.Fatal(err)
	}
	s.t.Cleanup(func() { conn.Close() })
	return conn
}

// writeManifest writes a manifest with a user, whose password is in a file beside it, and a subscription.
func (s *stack) writeManifest(path string, maxMessages int) {
	manifest := fmt.Sprintf(`users: [{name: audit, roles: [monitor], password: {file: audit.password}}]
subscriptions: [{name: trail, owner: audit, address: events, max-messages: %d}]`, maxMessages)
	s.must("sh", "-ec", `echo "$1" > "$0"; echo audit-password > "$(dirname "$0")/audit.password"`, path, manifest)
}

// checkManifest checks that the file of writeManifest has been applied.
func (s *stack) checkManifest(maxMessages uint64) {
	s.t.Helper()
	client := &http.Client{Transport: &http.Transport{TLSClientConfig: s.tls(), DisableKeepAlives: true}}
	api := admin.Client{URL: s.api[1], HTTPClient: client, User: "audit", Password: "audit-password", Timeout: 20 * time.Second}
	got, err := api.Subscription(s.t.Context(), admin.SubscriptionRef{Name: "trail"})
	if err != nil || got.Limits.MaxMessages != maxMessages {
		s.t.Errorf("the manifest's subscription has max-messages %d, want %d: %v", got.Limits.MaxMessages, maxMessages, err)
	}
}

// One command starts a secure cluster, which survives the loss of a container.
func TestUpStartsASecureClusterThatSurvivesANodeLoss(t *testing.T) {
	s := newStack(t)
	s.env = append(s.env, "POSTHOUSE_API=http://127.0.0.1:1") // the script must not use the caller's cluster
	s.writeManifest("deploy/compose/manifest.yaml", 500)
	instructions := s.must("deploy/compose/up")
	s.env = s.env[:len(s.env)-1]
	s.checkManifest(500)
	var image sync.WaitGroup // this check mostly waits for Docker, so it runs alongside the others
	defer image.Wait()
	image.Go(func() { t.Run("image", func(t *testing.T) { checkImageDefaults(t, s.project) }) })
	checkAnonymousAccessFails(t, s)
	checkHardening(t, s)
	checkSecondCloneStops(t, s)
	if list := s.app(0).Properties()["failover-server-list"]; list != nil {
		t.Errorf("node a announces addresses that clients on the host cannot reach: %v", list)
	}
	contexts := s.read("contexts.yaml")
	if strings.Count(contexts, "amqps://") != 6 || strings.Count(contexts, "https://") != 6 {
		t.Errorf("want two contexts that each name all three nodes, got:\n%s", contexts)
	}
	checkContainerIsKilled(t, s)
	s.must("docker", "start", s.container("c"))

	_, commands, _ := strings.Cut(instructions, "Try it:")
	commands, _, _ = strings.Cut(commands, "To stop it")
	if out := s.must("timeout", "60", "sh", "-ec", commands); !strings.Contains(out, "\nhello") {
		t.Errorf("the printed commands did not deliver the message:\n%s\n%s", commands, out)
	}
	cluster.Eventually(t, 30*time.Second, func() bool {
		return s.must("docker", "inspect", "--format", "{{.State.Health.Status}}", s.container("a")) == "healthy"
	}, func() string { return "node a does not pass its health check" })
	var reason string
	cluster.Eventually(t, 90*time.Second, func() bool {
		var err error
		reason, err = s.run("docker", "exec", s.container("c"), "posthouse", "health", "--ready")
		return err == nil
	}, func() string { return "node c after its restart: " + reason })
}

// A second run starts a stopped node and applies a changed manifest. It changes nothing else.
func TestSecondUpOnlyStartsStoppedNodes(t *testing.T) {
	testenv.SoakOnly(t)
	s := newStack(t)
	state := func() string {
		return s.read("ca/ca.crt") + s.read("admin.password") + s.read("app.password") +
			s.must("docker", "inspect", "--format", "{{.Id}} {{.State.StartedAt}}", s.container("a"), s.container("b"))
	}
	s.env = append(s.env, "MANIFEST=mine.yaml")
	s.writeManifest("mine.yaml", 500)
	s.must("deploy/compose/up")
	before := state()
	s.must("docker", "kill", s.container("c"))
	s.writeManifest("mine.yaml", 600)
	s.must("deploy/compose/up")
	s.checkManifest(600)
	if state() != before {
		t.Error("the second run replaced a secret or restarted a running node")
	}
	s.app(2)
}

// An upgrade replaces one node at a time, and keeps a changed password.
func TestUpgradeReplacesOneNodeAtATime(t *testing.T) {
	testenv.SoakOnly(t)
	s := newStack(t)
	s.must("deploy/compose/up")
	const cli = "POSTHOUSE_CONTEXTS=deploy/compose/cluster/contexts.yaml ./posthouse "
	s.must("sh", "-c", "echo new-password | "+cli+"user passwd admin --yes --password-stdin")
	s.env = append(s.env, "MEMORY=1200m")
	s.must("deploy/compose/up")
	var previous time.Time
	for _, node := range []string{"a", "b", "c"} {
		id := s.container(node)
		created, err := time.Parse(time.RFC3339Nano, s.must("docker", "inspect", "--format", "{{.Created}}", id))
		if err != nil || created.Before(previous) {
			t.Errorf("node %s was created at %v, before the previous node started at %v: %v", node, created, previous, err)
		}
		previous, _ = time.Parse(time.RFC3339Nano, s.must("docker", "inspect", "--format", "{{.State.StartedAt}}", id))
	}

	s.must("sh", "-c", "echo new-password | "+cli+"user passwd app --yes --password-stdin")
	if out, err := s.run("deploy/compose/up"); err == nil || !strings.Contains(out, "context set app") {
		t.Errorf("with an outdated password in the context app: %v\n%s", err, out)
	}
}

// Without the secrets, as in a second clone, the script leaves the project's volumes alone.
func checkSecondCloneStops(t *testing.T, s *stack) {
	clone := t.TempDir()
	s.must("sh", "-c", `tar -cf - deploy/compose/up deploy/compose/docker-compose.yml | tar -C "$0" -xf -`, clone)
	if out, err := s.run(filepath.Join(clone, "deploy/compose/up")); err == nil || !strings.Contains(out, "COMPOSE_PROJECT_NAME") {
		t.Errorf("a second clone: %v\n%s", err, out)
	}
}

func checkAnonymousAccessFails(t *testing.T, s *stack) {
	client := &http.Client{Transport: &http.Transport{TLSClientConfig: s.tls(), DisableKeepAlives: true}}
	for node := range s.amqp {
		s.app(node) // so the failures below are not those of a node that is down
		for _, login := range []goamqp.SASLType{nil, goamqp.SASLTypeAnonymous()} {
			if conn, err := s.dial(node, login); err == nil {
				conn.Close()
				t.Errorf("%s accepted an anonymous client", s.amqp[node])
			}
		}
		api := admin.Client{URL: s.api[node], HTTPClient: client, Timeout: 20 * time.Second}
		if _, err := api.Users(t.Context()); !errors.Is(err, admin.ErrUnauthenticated) {
			t.Errorf("%s without a login: got %v, want %v", api.URL, err, admin.ErrUnauthenticated)
		}
	}
}

func checkHardening(t *testing.T, s *stack) {
	const (
		format = "user={{.Config.User}} {{with .HostConfig}}read-only={{.ReadonlyRootfs}} drop={{.CapDrop}} memory={{.Memory}}" +
			"{{range .PortBindings}}{{range .}} {{.HostIp}}{{end}}{{end}}{{end}}"
		want = "user=65532:65532 read-only=true drop=[ALL] memory=1342177280 127.0.0.1 127.0.0.1"
	)
	for _, node := range []string{"a", "b", "c"} {
		if got := s.must("docker", "inspect", "--format", format, s.container(node)); got != want {
			t.Errorf("node %s: got %s, want %s", node, got, want)
		}
	}
	if files := s.must("sh", "-c", "find deploy/compose/cluster -perm -o=r ! -name '*.crt' ! -name posthouse.yaml"); files != "" {
		t.Errorf("everyone can read:\n%s", files)
	}
}

// Without a configuration the image refuses to start, and with --insecure it passes its own health check.
func checkImageDefaults(t *testing.T, image string) {
	s, name := &stack{t: t}, image+"-trial"
	defer s.run("docker", "rm", "--force", "--volumes", name)
	run := []string{"run", "--rm", "--name", name, "--read-only", "--cap-drop=ALL", "--network=none"}
	if out, err := s.run("timeout", slices.Concat([]string{"20", "docker"}, run, []string{image})...); err == nil ||
		!strings.Contains(out, "--insecure") {
		t.Errorf("the image without a configuration: %v\n%s", err, out)
	}
	s.must("docker", append(run, "--detach", "--health-interval=500ms", image, "serve", "--insecure")...)
	var state string
	cluster.Eventually(t, 30*time.Second, func() bool {
		state = s.must("docker", "inspect", "--format", "{{.Config.User}} {{.State.Health.Status}}", name)
		return state == "65532:65532 healthy"
	}, func() string { return "the image with --insecure: " + state })
}

// Three containers store messages for a detached subscriber, and lose none when one container is killed.
func checkContainerIsKilled(t *testing.T, s *stack) {
	ctx, cancel := context.WithTimeout(context.Background(), 2*time.Minute)
	defer cancel()
	sub, err := plainamqp.Subscribe(ctx, s.app(0), plainamqp.Subscription{Address: "orders", Durable: "billing"})
	if err != nil {
		t.Fatal(err)
	}
	if err := sub.Leave(ctx); err != nil {
		t.Fatal(err)
	}
	l := ledger.New()
	pending := l.Subscriber("billing", "orders")
	publisher, err := plainamqp.NewPublisher(ctx, s.app(1), "orders", 100)
	if err != nil {
		t.Fatal(err)
	}
	page := l.Publisher("p", "orders")
	const messages = 3000
	for i := range messages {
		if i == messages/2 {
			s.must("docker", "kill", s.container("c")) // possibly the leader
		}
		n, id := page.Send()
		m := goamqp.NewMessage([]byte("order"))
		m.Header = &goamqp.MessageHeader{Durable: true}
		m.Properties = &goamqp.MessageProperties{MessageID: id}
		err := publisher.Publish(ctx, m, func(o plainamqp.Outcome, _ error) {
			page.Settle(n, map[plainamqp.Outcome]ledger.Outcome{plainamqp.Accepted: ledger.Accepted, plainamqp.Refused: ledger.Refused, plainamqp.Unknown: ledger.Unknown}[o])
		})
		if err != nil {
			t.Fatalf("publish %d: %v", i, err)
		}
	}
	publisher.Flush()
	if sub, err = plainamqp.Subscribe(ctx, s.app(0), plainamqp.Subscription{Address: "orders", Durable: "billing"}); err != nil {
		t.Fatal(err)
	}
	for range messages {
		m, err := sub.Receive(ctx, nil)
		if err != nil {
			t.Fatalf("after %d messages: %v", pending.Len(), err)
		}
		pending.Received(ledger.Delivery{ID: m.Properties.MessageID.(string), Count: m.Header.DeliveryCount, Redelivered: !m.Header.FirstAcquirer})
		if err := sub.AcceptMessage(ctx, m); err != nil {
			t.Fatal(err)
		}
	}
	if v := l.Verify(); !v.OK() || v.Accepted != messages {
		t.Error(v)
	}
}
