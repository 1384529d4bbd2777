//go:build e2e && external

package monitoring

import (
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"net/url"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/posthouse/posthouse/test/harness/cluster"
	"github.com/posthouse/posthouse/test/harness/testenv"
)

const (
	// speedup divides every duration in the rules, so that their 30s of scrape interval become 1s.
	speedup = 30
	// timeout bounds every wait. It only detects a failure.
	timeout = 2 * time.Minute
)

// prometheus is a Prometheus process.
type prometheus struct {
	t       *testing.T
	address string
	started time.Time
}

// startPrometheus runs the example configuration and the shipped rules against the nodes, with shorter durations.
func startPrometheus(t *testing.T, c *monitoredCluster) *prometheus {
	config := read(t, configFile)
	for port, nodes := range map[string][]*cluster.Node{"8672": c.Nodes, "9672": c.Routers} {
		var targets []string
		for _, n := range nodes {
			targets = append(targets, strconv.Quote(target(n)))
		}
		example := regexp.MustCompile(`targets: \["10\.[\d.]+:` + port + `.*`)
		config = example.ReplaceAllString(config, "targets: ["+strings.Join(targets, ", ")+"]")
	}
	config = regexp.MustCompile(`_interval: \w+`).ReplaceAllString(config, "_interval: 1s")
	dir := t.TempDir()
	run(t, c.Nodes[0], "user", "add", "prometheus", "--role", "monitor", "--no-password")
	token, err := c.Nodes[0].Cmd("token", "add", "prometheus", "--valid", "1d").Output()
	ca, caErr := os.ReadFile(filepath.Join(c.ca, "ca.crt"))
	if err := errors.Join(err, caErr); err != nil {
		t.Fatal(err)
	}
	write(t, filepath.Join(dir, "prometheus.token"), string(token))
	write(t, filepath.Join(dir, "ca.crt"), string(ca))
	write(t, filepath.Join(dir, "prometheus.yaml"), config)
	write(t, filepath.Join(dir, "alerts.yaml"), shorten(read(t, rulesFile)))

	p := &prometheus{t: t, address: testenv.FreeAddress(t), started: time.Now()}
	var log strings.Builder
	cmd := exec.Command("prometheus", "--config.file=prometheus.yaml", "--storage.tsdb.path=data", "--log.level=warn",
		"--web.listen-address="+p.address)
	cmd.Dir, cmd.Stderr, cmd.SysProcAttr = dir, &log, &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	if err := cmd.Start(); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		cmd.Process.Kill()
		cmd.Wait()
		if t.Failed() {
			t.Logf("the log of Prometheus:\n%s", &log)
		}
	})
	cluster.Eventually(t, timeout, func() bool { return p.get("rules", nil, new(any)) == nil },
		func() string { return "Prometheus has not started" })
	return p
}

// target returns the address at which Prometheus scrapes a node.
func target(n *cluster.Node) string {
	if slices.ContainsFunc(routers, func(r cluster.Router) bool { return r.Name == n.Name }) {
		return n.Metrics
	}
	return n.Admin
}

// shorten divides the `for` clauses and the ranges of rules by speedup.
func shorten(rules string) string {
	duration := regexp.MustCompile(`(for: |\[)(\d+)([mhd])\b`)
	seconds := map[string]int{"m": 60, "h": 3600, "d": 86400}
	return duration.ReplaceAllStringFunc(rules, func(s string) string {
		m := duration.FindStringSubmatch(s)
		n, _ := strconv.Atoi(m[2])
		return fmt.Sprintf("%s%ds", m[1], n*seconds[m[3]]/speedup)
	})
}

func write(t *testing.T, path, text string) {
	t.Helper()
	if err := os.WriteFile(path, []byte(text), 0o600); err != nil {
		t.Fatal(err)
	}
}

// get calls the HTTP API and decodes the response's data.
func (p *prometheus) get(path string, params url.Values, data any) error {
	client := http.Client{Timeout: timeout}
	response, err := client.Get("http://" + p.address + "/api/v1/" + path + "?" + params.Encode())
	if err != nil {
		return err
	}
	defer response.Body.Close()
	body := struct {
		Error string
		Data  any
	}{Data: data}
	if err := json.NewDecoder(response.Body).Decode(&body); err != nil || response.StatusCode != http.StatusOK {
		return fmt.Errorf("%s %v: %s: %s (%v)", path, params, response.Status, body.Error, err)
	}
	return nil
}

// sample is an element of the result of an instant query.
type sample struct {
	Metric map[string]string
	Value  [2]any // the time, and the value as a string
}

func (p *prometheus) query(expr string) []sample {
	p.t.Helper()
	var data struct{ Result []sample }
	if err := p.get("query", url.Values{"query": {expr}}, &data); err != nil {
		p.t.Fatal(err)
	}
	return data.Result
}

// await waits until a query has a result, and returns it.
func (p *prometheus) await(format string, args ...any) (result []sample) {
	p.t.Helper()
	expr := fmt.Sprintf(format, args...)
	cluster.Eventually(p.t, timeout, func() bool {
		if result = p.query(expr); len(result) == 0 {
			time.Sleep(200 * time.Millisecond) // there is new data only once per second
		}
		return len(result) > 0
	}, func() string {
		return fmt.Sprintf("%s has no result; the alerts are %v", expr, p.query("count by (alertname, alertstate) (ALERTS)"))
	})
	p.t.Logf("%3.0fs %s", time.Since(p.started).Seconds(), expr)
	return result
}

// awaitFiring waits until an alert fires with the given label matchers. The name leaves out the prefix "Posthouse".
func (p *prometheus) awaitFiring(name string, matchers ...string) {
	p.t.Helper()
	p.await(`ALERTS{alertname="Posthouse%s", alertstate="firing", %s}`, name, strings.Join(matchers, ", "))
}

// awaitResolved waits until none of the named alerts is pending or firing.
func (p *prometheus) awaitResolved(names ...string) {
	p.t.Helper()
	p.await(`absent(ALERTS{alertname=~"Posthouse(%s)"})`, strings.Join(names, "|"))
}

// wantNeverFired fails the test if an alert whose name matches has fired so far.
func (p *prometheus) wantNeverFired(nameMatcher string) {
	p.t.Helper()
	if fired := p.query(`max_over_time(ALERTS{alertstate="firing", ` + nameMatcher + `}[1h])`); len(fired) > 0 {
		p.t.Errorf("alerts have fired without a fault: %v", fired)
	}
}
