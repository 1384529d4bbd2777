//go:build external

package interop

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"time"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/test/harness/cluster"
	"github.com/posthouse/posthouse/waypoint/admin"
)

const collectd = "/usr/sbin/collectd"

// TestCollectdMetricsAreStoredAndResumeAfterBreaks runs collectd's amqp1 plugin on three hosts, with the configuration in the OpenStack guide. All hosts use
// the same container-id and link name, and two of them the same node, so none may steal another's link. Their metrics must
// be stored before there is a consumer, and must resume after the connections break.
func TestCollectdMetricsAreStoredAndResumeAfterBreaks(t *testing.T) {
	if _, err := os.Stat(collectd); err != nil {
		t.Skipf("collectd is not installed (Debian: collectd-core): %v", err)
	}
	a, _, c := sharedNodes(t)
	prefix := unique("collectd")
	address := prefix + "/telemetry"
	if _, err := c.Command("subscription", "create", prefix, address); err != nil {
		t.Fatal(err)
	}
	changes := map[string][]string{
		"compute-1": {"PreSettle false", "PreSettle true"},
		"compute-2": {"RetryDelay", "User \"alice\"\nPassword \"open sesame\"\nRetryDelay"},
	}
	proxies, logs := map[string]*cluster.Proxy{}, map[string]string{}
	for host, n := range map[string]*cluster.Node{"compute-1": a, "compute-2": a, "compute-3": shared.For(t).Named("edge")} {
		proxies[host] = cluster.NewProxy(t, n.AMQP)
		logs[host] = startCollectd(t, host, proxies[host].Address(), prefix, changes[host]...)
	}
	cluster.Eventually(t, timeout, func() bool {
		s, err := namedSubscription(c, prefix)
		return err == nil && s.Messages > 0
	}, func() string { return "no metrics were stored" })

	ctx, cancel := context.WithTimeout(t.Context(), timeout)
	defer cancel()
	conn, err := goamqp.Dial(ctx, "amqp://"+c.AMQP, &goamqp.ConnOptions{SASLType: goamqp.SASLTypeAnonymous()})
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	session, err := conn.NewSession(ctx, nil)
	if err != nil {
		t.Fatal(err)
	}
	receiver, err := session.NewReceiver(ctx, address,
		&goamqp.ReceiverOptions{Credit: 100, Properties: map[string]any{"posthouse:subscription": prefix}})
	if err != nil {
		t.Fatal(err)
	}
	// receiveFromAll waits until each host has sent five values that it measured after the call.
	receiveFromAll := func() {
		t.Helper()
		since, counts := float64(time.Now().UnixMilli())/1000, map[string]int{}
		for min(counts["compute-1"], counts["compute-2"], counts["compute-3"]) < 5 {
			m, err := receiver.Receive(ctx, nil)
			if err != nil {
				t.Fatalf("%v; new values by host: %v", err, counts)
			}
			var values []struct {
				Host, Plugin string
				Time         float64
			}
			body, _ := m.Value.([]byte)
			if err := json.Unmarshal(body, &values); err != nil || len(values) != 1 || values[0].Plugin != "load" {
				t.Fatalf("body = %q: %v", body, err)
			}
			if to := *m.Properties.To; to != "/"+address {
				t.Fatalf("to = %q, want the plugin's spelling with a leading slash", to)
			}
			if values[0].Time > since {
				counts[values[0].Host]++
			}
			if err := receiver.AcceptMessage(ctx, m); err != nil {
				t.Fatal(err)
			}
		}
	}
	receiveFromAll()
	for host, path := range logs {
		if log, err := os.ReadFile(path); err != nil || bytes.Contains(log, []byte("amqp1 plugin")) {
			t.Errorf("%s had an error: %v\n%s", host, err, log)
		}
	}
	for _, p := range proxies {
		p.Break()
	}
	receiveFromAll()

	// A node closes connections like this when it stops, which must not crash the plugin.
	links, err := c.API().Links(ctx, admin.ListLinksRequest{})
	if err != nil {
		t.Fatal(err)
	}
	closed := 0
	for _, l := range links.Links {
		if l.Name == "cd-sender" {
			if _, err := c.Command("connection", "close", l.Connection); err != nil {
				t.Fatal(err)
			}
			closed++
		}
	}
	if closed < len(logs) {
		t.Fatalf("found %d links of collectd, want %d", closed, len(logs))
	}
	receiveFromAll()
}

// startCollectd starts collectd with the guide's amqp1 section, and returns the path of its log. changes are
// pairs of old and new text.
func startCollectd(t *testing.T, hostname, node, prefix string, changes ...string) string {
	t.Helper()
	host, port, _ := net.SplitHostPort(node)
	plugin := strings.NewReplacer(append(changes,
		`Host "127.0.0.1"`, fmt.Sprintf("Host %q", host), `Port "5672"`, fmt.Sprintf("Port %q", port),
		`Address "collectd"`, fmt.Sprintf("Address %q", prefix),
	)...).Replace(regexp.MustCompile(`(?s)LoadPlugin amqp1.*</Plugin>`).FindString(openStackGuide(t)))

	dir := t.TempDir()
	config := filepath.Join(dir, "collectd.conf")
	text := fmt.Sprintf("Hostname %q\nBaseDir %q\nInterval 0.1\nLoadPlugin load\n%s\n", hostname, dir, plugin)
	if err := os.WriteFile(config, []byte(text), 0o600); err != nil {
		t.Fatal(err)
	}
	log, err := os.Create(filepath.Join(dir, "log"))
	if err != nil {
		t.Fatal(err)
	}
	defer log.Close()
	cmd := exec.Command(collectd, "-f", "-C", config)
	cmd.Stdout, cmd.Stderr = log, log
	if err := cmd.Start(); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		cmd.Process.Kill()
		err := cmd.Wait()
		if t.Failed() {
			out, _ := os.ReadFile(log.Name())
			t.Logf("collectd on %s: %v\n%s", hostname, err, out)
		}
	})
	return log.Name()
}
